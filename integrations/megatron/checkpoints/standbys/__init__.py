"""Keeps standby checkpoints while Megatron writes the durable ones. Read `saving.py` first."""

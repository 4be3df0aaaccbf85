"""Saves Megatron's checkpoints with perdure's writer. Read `writer.py` first."""

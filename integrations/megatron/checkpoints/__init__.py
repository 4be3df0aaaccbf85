"""The checkpoints of Megatron Bridge and Megatron-LM, with either writer. Read `round_setup.py` first."""

"""The checkpoints of Megatron Bridge and Megatron-LM, with either writer. Read `call.py` first."""

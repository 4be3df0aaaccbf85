"""The checkpoints of Megatron Bridge and Megatron-LM, with either writer. Read `stage.py` first."""

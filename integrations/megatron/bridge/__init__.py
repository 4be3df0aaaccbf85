"""What is particular to Megatron Bridge."""

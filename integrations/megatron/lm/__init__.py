"""What is particular to Megatron-LM."""

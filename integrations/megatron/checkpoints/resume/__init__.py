"""Finds the checkpoint that a round resumes from, makes Megatron load it, and checks the load."""

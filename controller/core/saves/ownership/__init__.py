"""Decides which job, training or framework a directory and its checkpoints belong to."""

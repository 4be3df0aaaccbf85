"""Writes the model of a checkpoint as safetensors, for `perdure checkpoints export`."""

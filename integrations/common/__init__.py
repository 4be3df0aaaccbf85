"""What the adapters for Hugging Face, Lightning and torchtitan have in common."""

"""`perdure checkpoints`: lists, verifies, deletes and copies checkpoints."""

"""The on-disk format of checkpoints. Nothing here imports torch."""

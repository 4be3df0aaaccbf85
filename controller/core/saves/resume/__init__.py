"""Which checkpoints a round may resume from, for `choose.py`, and how its ranks get their shards."""

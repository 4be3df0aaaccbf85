"""Reads shards from the checkpoint daemons of other nodes. It does not import torch."""

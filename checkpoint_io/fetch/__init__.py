"""The process that fetches shards from other nodes. It does not import torch."""

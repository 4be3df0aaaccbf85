"""The process that writes one rank's shards. It does not import torch."""

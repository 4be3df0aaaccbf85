"""Checkpoint decisions: tracking shards, committing, replicating, deleting, and choosing where to resume."""

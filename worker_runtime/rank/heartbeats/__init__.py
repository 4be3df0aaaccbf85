"""The sections and heartbeats with which a trainer reports its progress."""

"""Lets each round start alike, whether its process is reused or replaced."""

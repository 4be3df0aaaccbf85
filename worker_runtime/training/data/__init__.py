"""Saves and restores the position of a data loader, also in a world of another size."""

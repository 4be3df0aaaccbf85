"""Moves the ranks of a working round to hot spares, and plans the restarts for that."""

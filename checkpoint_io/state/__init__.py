"""Takes a state dict apart: its entries, the rank that writes each one, and their layout in a file."""

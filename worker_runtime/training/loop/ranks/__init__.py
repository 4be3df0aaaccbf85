"""Finds the step boundaries that all ranks of perdure's loop have in common. Read `alignment.py` first."""

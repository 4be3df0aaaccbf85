"""A rank's part in a rescue, the save at a fault. `rescuing.py` is the entry, and does not import torch."""

"""The training program that `perdure selftest` runs as a real job, and the faults that it injects into itself.

`cases.py` and `records.py` are shared with the command (`cli/selftest`) and do not import torch.
"""

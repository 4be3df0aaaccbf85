"""The graph of the Python objects in a state: their paths, their kinds, and which of them belong to the process.

A restore finds a launch's options in it (`../options.py`). `worker_runtime/training/walk/` compares it with what
training has made of the objects, and defines the terms.
"""

"""Keeps a training function's set-up from changing an argument or a global variable twice. `guess.py` has the rule."""

"""Keeps a training function's set-up from changing an argument or a global variable twice. `rule.py` has the rule."""

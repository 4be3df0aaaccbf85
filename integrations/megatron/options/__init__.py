"""Keeps the options of a Megatron job while its files change. `kept.py` has the rules."""

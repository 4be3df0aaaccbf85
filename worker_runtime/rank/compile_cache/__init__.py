"""Copies a rank's compiled code through the run directory to the next node that has this rank.

A process imports this package at its first compilation (`CodeCopying` in `reuse/compiled_code.py`).
"""

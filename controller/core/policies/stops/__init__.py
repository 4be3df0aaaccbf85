"""Orderly stops: their step, their deadline and their cause. Read `stopping.py` first."""

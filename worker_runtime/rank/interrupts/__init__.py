"""Delivers the interrupt of `rank/interrupt.py` to the main thread, at a place where that is safe."""

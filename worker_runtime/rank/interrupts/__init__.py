"""Delivers the interrupt of `rank/interrupts/interrupt.py` to the main thread, at a place where that is safe."""

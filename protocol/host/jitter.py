"""Random pauses, which keep processes from retrying or writing at the same moment.

Python's global generator belongs to the training script. A draw from it would change the script's random numbers.
"""

from random import SystemRandom


def jitter(shortest_s: float, longest_s: float) -> float:
    """Return a random number of seconds between `shortest_s` and `longest_s`."""
    return SystemRandom().uniform(shortest_s, longest_s)

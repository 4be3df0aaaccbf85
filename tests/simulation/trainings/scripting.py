"""Runs a simulated training until a condition holds."""

from .attempt import Attempt


def run_until(attempt: Attempt, condition) -> None:
    while not condition():
        assert attempt.clock.step(500.0)

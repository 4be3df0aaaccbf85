"""Infers the step boundary of a hand-written training loop, and defers the loop's saves and stops to it.

`Round.steps` and the framework integrations declare their boundary, and need none of this. Like them, this package
is a caller of the round's `StepCycle`. The runtime knows only the `StepBoundary` interface (`rank/step_boundary.py`),
which `inferred_boundary.py` implements.
"""

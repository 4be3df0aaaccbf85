"""The part of `perdure rehearse` that runs in the ranks. It is imported only during a rehearsal."""

PLAN_VARIABLE = "_PERDURE_REHEARSAL"
"""The environment variable with the path of the `RehearsalPlan`. It also marks all processes of a rehearsal."""

"""Assignments whose bytecode differs between the versions of Python."""

import pytest

from perdure.worker_runtime.cpython.assignments import Assignment, UserCode


@pytest.mark.parametrize(
    ("statement", "key", "expected"),
    [
        ("rates[7] = 0.5", 7, Assignment.FRESH),
        ("rates[7] *= world", 7, Assignment.UPDATE),
        ("runs['a']['n'] = runs['a']['n'] + 1", "n", Assignment.STEP),
    ],
)
def test_assignments_to_entries(statement, key, expected):
    code = compile(f"def train():\n    name = 'first constant'\n    {statement}", "script", "exec")
    assert UserCode([code]).assignments(key, is_global=False) == {expected}

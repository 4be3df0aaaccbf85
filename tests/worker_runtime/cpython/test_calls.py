"""The function that a frame is calling is found by its value, whatever name the code has for it."""

import sys
from types import SimpleNamespace

import pytest

from perdure.worker_runtime.cpython.calls import callee_of


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("alias(1)", True),
        ("module.probe(max(0, len(module.__dict__)) if module else 2)", True),
        ("module.probe(\n    1\n)", True),
        ("def run(local):\n    for _ in range(100):\n        local.probe(1)\nrun(module)", True),
        ("def run(cell):\n    (lambda: cell(*[1]))()\nrun(alias)", True),
        ("list(map(alias, [1]))", False),
        ("[*map(alias, [1])]", False),
    ],
)
def test_the_callee_is_found(source, is_found):
    results = set()

    def probe(_):
        results.add(callee_of(sys._getframe(1)) is probe)

    exec(source, {"alias": probe, "module": SimpleNamespace(probe=probe)})
    assert results == {is_found}

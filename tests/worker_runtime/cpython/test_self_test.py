"""On an untested Python, perdure tries its use of CPython's internals, and names what it must do without."""

import platform

import pytest

from perdure.worker_runtime.collectives.compatibility import Compatibility
from perdure.worker_runtime.cpython import control_flow, handlers, loops, self_test, wrappers
from perdure.worker_runtime.cpython.self_test import Feature, works


@pytest.fixture(autouse=True)
def _untested_python(monkeypatch):
    monkeypatch.setattr(platform, "python_version", lambda: "3.99.0")
    clear_caches()
    yield
    clear_caches()


def clear_caches():
    for cached in (works, handlers._next_of, handlers._in_finally, loops.loops_around):
        cached.cache_clear()


def features_in_warnings():
    warnings = []
    Compatibility(warnings.append).check_python()
    assert "3.99.0" in warnings[0]
    return [feature for feature in Feature if any(feature.value in warning for warning in warnings)]


def test_this_python_has_every_feature():
    assert features_in_warnings() == []


@pytest.mark.parametrize(
    ("module", "name", "replacement", "lost"),
    [
        (handlers, "exception_table", lambda code: (), Feature.HANDLERS),
        (self_test, "assign", lambda frame, values: None, Feature.ASSIGNMENTS),
        (control_flow, "_POPS", {"ANOTHER_OPCODE"}, Feature.FOR_STATEMENTS),
        (wrappers, "_count_field", lambda counter: None, Feature.FOR_STATEMENTS),
        (loops, "edges_of", lambda code: {}, Feature.LINES),
    ],
)
def test_a_changed_internal_costs_only_its_feature(monkeypatch, module, name, replacement, lost):
    monkeypatch.setattr(module, name, replacement)
    assert features_in_warnings() == [lost]

"""The times and the guards in a source."""

import ast

import pytest

from perdure.worker_runtime.training.own_variables.source_facts import source_facts


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import time as t\nloss, began = 0, t.time()\nspent += max(0, t.time() - began)", ["began", "spent"]),
        ("from datetime import datetime\nleft = (end - datetime.now()).total_seconds()", ["left"]),
        ("import time\ndef tick():\n    return time.time()\nlast = tick()", ["last", "tick"]),
        ("import time\ndef f(self):\n    self.spent += time.time()\nx = self.spent", [".spent", "x"]),
        ("import time\ndef f():\n    global total\n    total = time.time()\nx = 1", ["total"]),
        ("import time\ndef f():\n    start = time.time()\nstart += 1", []),
        ("import time\ndef f():\n    return g(), time.time()\nloss, dt = f()\nbest = min(best, loss)", []),
        ("import time\nstats = {'loss': 1, 'at': time.time()}\nbest = stats['loss']", []),
        ("import time\ndef f(time):\n    position = time + 1", []),
    ],
)
def test_a_time_is_followed_through_arithmetic_only(source, names):
    assert source_facts(ast.parse(source), len(source.splitlines())).times == names


def test_a_guard_is_found_through_a_flag_and_in_a_method():
    source = """
class Stopping:
    def note(self, loss, path):
        if loss < self.best:
            self.path = local = path
is_best = loss < best
if is_best:
    best, best_path = loss, path
"""
    guards = source_facts(ast.parse(source), 8).guards
    assert guards == {".path": [".best"], "best": ["best", "is_best", "loss"], "best_path": ["best", "is_best", "loss"]}

"""Which variables of a source are computed from a clock."""

import ast

import pytest

from perdure.worker_runtime.training.own_variables.clock_variables import clock_variables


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
    assert clock_variables(ast.parse(source), len(source.splitlines())) == names

"""A restart that loads edited code is reported, unless it is a reload."""

import pytest

from perdure.protocol.control.operator_request import Action
from perdure.protocol.reports.loaded_code import REPLACED, LoadedCode

from .....mentions import Mentions
from ...harness import last_line
from ...harness_with_operator import OperatedHarness


def load(core, **digests):
    core.do(LoadedCode(core.index, {f"/code/{name}.py": digest for name, digest in digests.items()}))


@pytest.mark.parametrize("first", [1, REPLACED])
def test_each_edit_is_named_once(first):
    core = OperatedHarness().open()
    load(core, train=5, losses=first)
    for _ in range(2):
        core.restart()
        load(core, train=5, losses=2, generated=7)
        load(core, train=REPLACED, losses=2)  # an old hot spare
    (warning,) = core.logged("edited_code")
    assert "/code/losses.py" in warning
    assert "train.py" not in warning
    assert last_line(core) == Mentions("code 0", "(losses.py)")


def test_a_reload_accepts_only_the_edits_before_it():
    core = OperatedHarness().open()
    load(core, train=1)
    core.ask(Action.RELOAD)
    core.fault("n0/0")
    core.gate(*core.seats)
    core.renew()
    core.enter(*core.seats)
    assert core.index == 1
    load(core, train=2)
    assert core.logged("edited_code") == []
    core.restart()
    load(core, train=3)
    assert core.logged("edited_code") == [Mentions("train.py")]

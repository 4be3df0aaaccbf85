"""Trainers with the habits of public tutorials and repositories resume exactly, or the rehearsal names the fix.

Those named `calls_*` use `restore`, `ping` and `save`, and the others `round.steps`. If one differs, fix perdure
instead of the trainer.
"""

from pathlib import Path

import pytest

TRAINERS = sorted(Path(__file__).with_name("trainers").glob("*.py"))
RANKS = {"imagenet": 3, "calls_unwrapped_model": 3, "small_gpt": 2, "fsdp2": 2, "zero": 2, "calls_powersgd": 2}
INEXACT = {"calls_evaluation_last": "move save and should_stop to the end"}
"""The trainers that perdure cannot make exact, each with words of the fix that the rehearsal must name. This one
returns at a stop before its evaluation has run."""


def test_nine_in_ten_trainers_must_be_exact():
    assert len(TRAINERS) >= max(30, 10 * len(INEXACT))


@pytest.mark.fault
@pytest.mark.parametrize("steps", [12, pytest.param(40, marks=pytest.mark.release)])
@pytest.mark.parametrize("trainer", TRAINERS, ids=lambda path: path.stem)
def test_trainer(rehearse, trainer, steps):
    name = trainer.stem
    report = rehearse("differs" if name in INEXACT else "exact", trainer, steps=steps, nproc=RANKS.get(name, 1))
    assert INEXACT.get(name, "") in report["fix"]
    assert report["leaks"] == {}

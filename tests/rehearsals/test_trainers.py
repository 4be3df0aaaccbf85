"""Trainers with the habits of public tutorials and repositories resume exactly, or are refused with the fix named.

Those named `calls_*` use `restore`, `ping` and `save`, and the others `round.steps`. If one differs, fix perdure
instead of the trainer.
"""

from pathlib import Path

import pytest

TRAINERS = sorted(Path(__file__).with_name("trainers").glob("*.py"))
RANKS = {"imagenet": 3, "calls_unwrapped_model": 3, "small_gpt": 2, "fsdp2": 2, "zero": 2, "calls_powersgd": 2}
REFUSED = {}
"""The trainers that perdure refuses, each with words of the fix."""


def test_nine_in_ten_trainers_must_be_exact():
    assert len(TRAINERS) >= max(30, 10 * len(REFUSED))


@pytest.mark.fault
@pytest.mark.parametrize("steps", [12, pytest.param(40, marks=pytest.mark.release)])
@pytest.mark.parametrize("trainer", TRAINERS, ids=lambda path: path.stem)
def test_trainer(rehearse, trainer, steps):
    name = trainer.stem
    report = rehearse("refused" if name in REFUSED else "exact", trainer, steps=steps, nproc=RANKS.get(name, 1))
    assert REFUSED.get(name, "bit-identical") in report["summary"]
    assert report["leaks"] == {}

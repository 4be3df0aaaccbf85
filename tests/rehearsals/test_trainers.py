"""Trainers with the habits of public tutorials and repositories resume exactly.

Those named `calls_*` use `restore`, `ping` and `save`, and the others `round.steps`. If one differs, fix perdure
instead of the trainer.
"""

import pytest

from ..tree import tracked_in

TRAINERS = tracked_in("tests/rehearsals/trainers", ".py")
RANKS = {"imagenet": 3, "calls_unwrapped_model": 3, "small_gpt": 2, "fsdp2": 2, "zero": 2, "calls_powersgd": 2}
IN_EVERY_RUN = ("calls_evaluation_last", "imagenet")
"""One trainer for each kind of loop, and one of them with several ranks. The others run before a release."""


def cases():
    for trainer in TRAINERS:
        marks = []
        if trainer.stem not in IN_EVERY_RUN:
            marks.append(pytest.mark.release)
        yield pytest.param(trainer, id=trainer.stem, marks=marks)


def test_the_collection_is_large_enough():
    assert len(TRAINERS) >= 30
    assert set(IN_EVERY_RUN) <= {trainer.stem for trainer in TRAINERS}


@pytest.mark.fault
@pytest.mark.parametrize("steps", [12, pytest.param(40, marks=pytest.mark.release)])
@pytest.mark.parametrize("trainer", list(cases()))
def test_trainer(rehearse, trainer, steps):
    name = trainer.stem
    report = rehearse("exact", trainer, steps=steps, nproc=RANKS.get(name, 1))
    assert report["leaks"] == {}

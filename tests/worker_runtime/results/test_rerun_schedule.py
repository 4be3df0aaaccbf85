"""Steps that run twice though nothing was rejected: what is compared, and what a difference means."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from perdure.worker_runtime.results.agreement import Greatest
from perdure.worker_runtime.results.rerun_schedule import OFTEN, RECENT, Meaning, Replays, Third
from perdure.worker_runtime.results.steps import ResultRejected

from .test_steps import Trainer, same

ONE, OTHER, ALL = Greatest(2, 3, 3), Greatest(2, 5, 5), Greatest(1, 0, 7)


def replays(sound: int = 1, doubted: tuple[int, ...] = ()) -> Replays:
    """After so many steps that gave the same."""
    made = Replays(1, doubted)
    for step in range(sound + 1):
        assert made.begin(step)
    return made


def test_which_steps_are_replayed() -> None:
    assert [step for step in range(7, 100) if Replays(None, (8,)).begin(step)] == []
    every = Replays(20, (33,))
    assert [step for step in range(7, 100) if every.begin(step)] == [7, 20, 33, 40, 60, 80]


def test_a_training_that_never_gives_the_same_is_told_once_and_left_alone() -> None:
    for who in (ONE, ALL):
        first = replays(sound=0, doubted=(50,))
        assert first.judge(0, who, Third.LIKE_NONE, world_size=8) is Meaning.NOT_DETERMINISTIC
        assert [step for step in range(1, 100) if first.begin(step)] == [50], "else a device would be found guilty"


def test_only_the_first_step_of_a_round_may_change_after_its_first_run() -> None:
    """DDP arranges its buckets then."""
    assert replays(sound=0).judge(0, ALL, Third.LIKE_SECOND, world_size=8) is Meaning.SOUND
    assert replays(sound=0).judge(0, ALL, Third.LIKE_FIRST, world_size=8) is Meaning.TRANSIENT
    assert replays().judge(1, ALL, Third.LIKE_SECOND, world_size=8) is Meaning.TRANSIENT


def test_one_rank_that_differs_each_time_where_others_do_not_has_a_bad_device() -> None:
    assert replays().judge(1, ONE, Third.LIKE_NONE, world_size=8) is Meaning.DEVICE
    assert replays().judge(1, ALL, Third.LIKE_NONE, world_size=8) is Meaning.NOT_DETERMINISTIC
    elsewhere = replays(doubted=(1,))
    assert elsewhere.judge(1, ONE, Third.LIKE_NONE, world_size=8) is Meaning.NOT_DETERMINISTIC, "no loop of rounds"


@pytest.mark.parametrize(
    ("ranks", "world_size", "at_last"),
    [
        ([ONE] * OFTEN, 32, Meaning.DEVICE),
        ([ONE] * 5, 8, Meaning.DEVICE),  # fewer may be chance
        ([ONE] * 11, 2, Meaning.DEVICE),
        ([ONE, ONE, ONE], 1, Meaning.NOT_DETERMINISTIC),
        ([ONE, OTHER, ONE], 8, Meaning.NOT_DETERMINISTIC),
        ([ALL, ALL, ALL], 8, Meaning.NOT_DETERMINISTIC),
    ],
)
def test_what_differs_often(ranks: list[Greatest], world_size: int, at_last: Meaning) -> None:
    kept = replays()
    found = [kept.judge(step, who, Third.LIKE_FIRST, world_size=world_size) for step, who in enumerate(ranks)]
    assert found == [Meaning.TRANSIENT] * (len(ranks) - 1) + [at_last]


def test_what_differs_seldom_is_forgotten() -> None:
    kept = replays()
    for step in range(1, 10 * RECENT):
        assert kept.begin(step)
        if step % (RECENT // 2) == 0:
            assert kept.judge(step, ONE, Third.LIKE_FIRST, world_size=8) is Meaning.TRANSIENT


# ---- with a model ---------------------------------------------------------------------------------------------------


def spoil(trainer: Trainer, wrong: Callable[[int, int], bool]) -> None:
    """Flip a bit of a gradient. wrong: gets the step and the number of its run"""
    weight = trainer.model[0].weight
    assert isinstance(weight, Tensor)
    seen = {"runs": 0}

    def flip(gradient: Tensor) -> Tensor:
        seen["runs"] += 1
        step, run = len(trainer.runs) + 1, (seen["runs"] - before["runs"] + 1) // 2  # of two microbatches
        if not wrong(step, run):
            return gradient
        gradient = gradient.clone()
        gradient.view(torch.int32)[0, 0] ^= 1 << (run + 3)
        return gradient

    before = {"runs": 0}
    weight.register_hook(flip)
    descend = trainer.descend

    def descend_and_count() -> None:
        before["runs"] = seen["runs"]
        descend()

    trainer.descend = descend_and_count  # type: ignore[method-assign]


def test_replayed_steps_leave_no_trace() -> None:
    clean, replayed = Trainer(), Trainer(replay_every=2)
    assert same(clean.train(5), replayed.train(5))
    assert replayed.runs == [2, 2, 1, 2, 1]
    assert (replayed.told, replayed.notes) == ([], [])


@pytest.mark.parametrize("run", [1, 2])
def test_a_flipped_bit_of_a_gradient_is_found_before_the_optimizer_has_it(run: int) -> None:
    clean, spoilt = Trainer(), Trainer(replay_every=2)
    spoil(spoilt, lambda *now: now == (4, run))
    assert same(clean.train(5), spoilt.train(5))
    assert spoilt.runs == [2, 2, 1, 3, 1]
    (told,) = spoilt.told
    (found,) = told.rejected
    assert (told.step, found.check, found.why, found.again) == (
        4,
        "outcome",
        "not the same twice (gradient of 0.weight)",
        "",
    )


def test_a_device_that_gives_something_else_each_time_ends_the_round() -> None:
    trainer = Trainer(replay_every=2)
    spoil(trainer, lambda step, run: step == 4)
    with pytest.raises(ResultRejected, match=r"outcome is not the same twice \(gradient of 0.weight\) in step 4"):
        trainer.train(5)
    assert trainer.told[-1].rejected[0].again


def test_a_training_that_is_not_deterministic_goes_on_without() -> None:
    trainer = Trainer(replay_every=1, doubted=(4,))
    spoil(trainer, lambda step, run: True)
    trainer.train(5)
    assert trainer.runs == [3, 1, 1, 3, 1]
    assert len(trainer.notes) == 2
    assert trainer.notes[0].startswith(
        "step 1 ran several times and did not give the same on rank 0: gradient of 0.weight differs;"
    )
    assert [(told.step, told.rejected[0].harmless) for told in trainer.told] == [(4, True)], "it accuses no device"

"""Reruns and their reports on a single rank. For several ranks, see tests/faults/detection/test_results.py."""

import random
from collections import UserDict
from collections.abc import Iterator
from typing import cast

import numpy
import pytest
import torch
from torch import nn

from perdure.protocol.reports.checked_step import Rejection
from perdure.worker_runtime.rank.entry import unsupervised_round
from perdure.worker_runtime.results.baseline import MIN_VALUES
from perdure.worker_runtime.results.checks import Rule
from perdure.worker_runtime.results.determinism import Determinism
from perdure.worker_runtime.results.rerun_inputs import Batches, CannotReplay
from perdure.worker_runtime.results.steps import ResultRejected

from ..real_megatron import import_megatron
from .checked_trainer import Trainer, same

NAN = float("nan")


@pytest.mark.parametrize("step", [1, 3])
def test_a_rerun_leaves_no_trace(step: int) -> None:
    clean, spoilt = Trainer(), Trainer()
    assert same(clean.train(4), spoilt.train(4, lambda now, run: NAN if (now, run) == (step, 1) else 1.0))
    assert spoilt.runs == [2 if now == step else 1 for now in range(1, 5)]
    assert clean.reports == []
    (reports,) = spoilt.reports
    assert (reports.step, reports.rejected) == (
        step,
        (Rejection("loss", "nan", "nan", ""), Rejection("loss 2", "nan", "nan", "")),
    )


def test_random_numbers_for_data_loading_are_drawn_once() -> None:
    clean, spoilt = Trainer(), Trainer()
    for trainer in (clean, spoilt):
        trainer.data = (
            {"x": torch.randn(8, 4) + float(numpy.random.standard_normal()) + random.random()} for _ in iter(int, 1)
        )
    numpy.random.seed(0)
    random.seed(0)
    undisturbed = clean.train(4)
    numpy.random.seed(0)
    random.seed(0)
    assert same(undisturbed, spoilt.train(4, lambda now, run: NAN if (now, run) == (2, 1) else 1.0))


def test_gradients_in_main_grad_are_accumulated_once() -> None:
    model = Trainer().model
    steps = Trainer().steps
    weight = next(model.parameters())
    summed = torch.zeros_like(weight)
    setattr(weight, "main_grad", summed)  # noqa: B010, as Megatron-LM does
    for run, _ in enumerate(steps.replay(1, iter(()), (model,))):
        summed += 1.0
        steps.validate("loss", 1.0 if run else NAN, Rule())
    assert summed.unique().tolist() == [1.0]


def test_a_result_rejected_twice_never_reaches_the_optimizer() -> None:
    trainer = Trainer()
    trainer.train(1)
    before = [each.clone() for each in trainer.model.parameters()]
    with pytest.raises(ResultRejected, match=r"step 1 .*\(loss: nan; loss 2: nan\), and the rerun was rejected too"):
        trainer.train(1, lambda step, run: NAN)
    assert same(before, list(trainer.model.parameters()))
    assert trainer.reports[0].rejected[0].again == "nan"


def test_a_result_rejected_only_in_the_rerun_is_not_accepted() -> None:
    trainer = Trainer(Determinism())  # here every step runs twice; in a job, another rank could cause the rerun
    with pytest.raises(ResultRejected):
        trainer.train(1, lambda step, run: NAN if run == 2 else 1.0)
    assert trainer.reports[0].rejected[0] == Rejection("loss", "nan", "", "nan")


def test_a_fatal_result_counts_beside_a_harmless_one() -> None:
    trainer = Trainer()
    trainer.train(MIN_VALUES)
    for batches in trainer.steps.replay(99, trainer.data, ()):
        next(batches)
        trainer.steps.validate("loss", 1e9, Rule(spikes=True))
    assert [each.harmless for each in trainer.reports[-1].rejected] == [True]

    def both() -> None:
        for _ in trainer.steps.replay(100, trainer.data, ()):
            trainer.steps.validate("loss", 1e9, Rule(spikes=True))
            trainer.steps.validate("norm", NAN, Rule())

    with pytest.raises(ResultRejected, match="norm: nan"):
        both()


def test_a_spike_that_recurs_is_reported_with_its_own_value() -> None:
    trainer = Trainer()
    trainer.train(MIN_VALUES)
    trainer.train(1, lambda step, run: 1e9, spikes=True)
    assert trainer.runs[-1] == 2
    first = trainer.reports[0].rejected[0]
    assert first.value == first.again, "the trainer's scaling in place is no difference"


def test_a_previously_rejected_step_is_reported_when_accepted() -> None:
    trainer = Trainer(doubted=(2,))
    trainer.train(3)
    assert [(reports.step, reports.rejected) for reports in trainer.reports] == [(2, ())]
    assert {"loss", "one parameter", "outcome"} <= set(trainer.reports[0].checks), (
        "all for which a step can be in doubt"
    )


def test_each_step_runs_twice_to_measure_determinism() -> None:
    clean, measured = Trainer(), Trainer(Determinism())
    assert same(clean.train(3), measured.train(3))
    assert measured.runs == [2, 2, 2]
    assert measured.notes == ["steps run twice: 1; 2 checked values never differed"]


def test_a_step_that_cannot_be_rerun_fails_in_the_first_step() -> None:
    trainer = Trainer()

    def change_batch() -> None:
        for batches in trainer.steps.replay(1, trainer.data, ()):
            next(batches)["x"].mul_(2)

    with pytest.raises(CannotReplay, match="changed in place"):
        change_batch()
    with pytest.raises(CannotReplay, match=r"takes an iterator, not a list: .* iter\(\)"):
        next(trainer.steps.replay(1, cast(Iterator[int], [1, 2]), ()))
    next(trainer.model.parameters()).grad = torch.zeros(4, 4)
    with pytest.raises(CannotReplay, match=r"call optimizer.zero_grad\(\) before"):
        next(trainer.steps.replay(2, trainer.data, (trainer.model,)))


@pytest.mark.slow  # torch takes seconds to import its compiler for the first optimizer
def test_an_optimizer_comes_after_the_checks() -> None:
    trainer = Trainer()
    other = nn.Linear(4, 1)

    def train(changed: nn.Module) -> None:
        optimizer = torch.optim.SGD(changed.parameters())
        for _ in trainer.steps.replay(1, trainer.data, (trainer.model,)):
            optimizer.step()
        optimizer.step()

    train(other)
    with pytest.raises(CannotReplay, match="call it after the loop"):
        train(trainer.model)


def test_leaving_a_step_early_is_logged_once() -> None:
    trainer = Trainer()
    for step in range(1, 5):
        for _ in trainer.steps.replay(step, trainer.data, (trainer.model,)):
            if step > 1:
                break
    (reports,) = trainer.notes
    assert reports.startswith("the results of the step before 3 were not checked")


def test_a_check_takes_one_number_inside_a_step() -> None:
    trainer = Trainer()
    with pytest.raises(RuntimeError, match="checked outside a step: move the check inside"):
        trainer.steps.validate("loss", 1.0, Rule())
    step = trainer.steps.replay(1, trainer.data, ())
    next(step)
    with pytest.raises(ValueError, match=r"not a tensor of \(3,\)"):
        trainer.steps.validate("loss", torch.zeros(3), Rule())
    with pytest.raises(ValueError, match=r"'loss'\) takes one number, not None"):
        trainer.steps.validate("loss", cast(float, None), Rule())
    with pytest.raises(RuntimeError, match="step 2 started inside another step"):
        next(trainer.steps.replay(2, trainer.data, ()))


def test_megatron_rng_states_are_restored() -> None:
    """Uses the real Megatron, if installed, which stores the states as tensors, or as generators for CUDA graphs."""
    tracker = import_megatron("megatron.core.tensor_parallel.random").get_cuda_rng_tracker()
    tracker.set_states({"kept": torch.Generator().get_state(), "drawn from": torch.Generator()})
    drawn: list[float] = []
    for _ in Trainer(Determinism()).steps.replay(1, iter(()), ()):
        states = tracker.get_states()
        dice = torch.Generator()
        dice.set_state(states["kept"])
        drawn.append(float(torch.rand(1, generator=dice) + torch.rand(1, generator=states["drawn from"])))
        tracker.set_states({**states, "kept": dice.get_state()})
    tracker.reset()
    assert drawn[0] == drawn[1]


def test_labels_may_be_taken_out_of_a_batch_like_those_of_hugging_face() -> None:
    batches = Batches(iter([UserDict(labels=1)]))
    for _ in range(2):
        assert next(batches).pop("labels") == 1
        batches.rewind()


def test_without_an_agent_a_rejected_step_runs_again_and_is_printed(capfd):
    round = unsupervised_round()
    losses = iter([9.0, 1.0])
    seen = []
    for batches in round.replayable(7, iter([1, 2]), nn.Linear(1, 1)):
        seen.append(list(batches))
        round.validate("loss", next(losses), rejects=lambda loss: loss > 5, fatal=False)
    assert seen == [[1, 2], [1, 2]]
    printed = capfd.readouterr().err
    assert "step 7" in printed
    assert "loss" in printed

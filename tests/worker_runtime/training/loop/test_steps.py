"""`round.steps` in one process, with checkpoints in memory. tests/faults/loops/test_loop.py has the real jobs."""

import gc
import json
import pickle
import sys
import weakref
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, DistributedSampler

import perdure
from perdure.worker_runtime.resume_check.check import current_check
from perdure.worker_runtime.training.loop.long_work import Evaluations

from .runs import Run, build, update, weights


def epochs(round):
    model, optimizer, loader = build()
    scheduler, stats = StepLR(optimizer, 1), {"ends": []}
    loop = round.steps(epochs=2, model=model, optimizer=optimizer, scheduler=scheduler, stats=stats, loader=loader)
    model.eval()
    for step, batch in loop:
        if loop.starts_epoch:
            model.train()
        update(model, optimizer, batch)
        if loop.ends_epoch:
            scheduler.step()
            stats["ends"].append((loop.epoch, step))
    assert stats["ends"] == [(0, 5), (1, 10)]
    return weights(model), loop.step, loop.epoch


def by_hand(round):
    model, optimizer, loader = build()
    for step, batch in round.steps(8, model=model, optimizer=optimizer, loader=loader, scheduler=None):
        if step == 4:
            continue
        model(batch).square().mean().backward()
        if step % 3 == 0:
            optimizer.step()
            optimizer.zero_grad()
    optimizer.step()  # the short last group
    return weights(model)


def two_intervals(round):
    (first, often, loader), (second, rarely, _) = build(), build()
    for step, batch in round.steps(6, first=first, second=second, often=often, rarely=rarely, loader=loader):
        update(nn.Sequential(first, second), often, batch)
        if step % 3 == 0:
            rarely.step()
            rarely.zero_grad()
    return weights(first, second)


def unused_layer(round):
    model, optimizer, loader = build()
    for step, batch in round.steps(4, model=model, optimizer=optimizer, loader=loader):
        (model if step % 2 else model[0])(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return weights(model)


def scaled(round):
    (model, optimizer, loader), scaler = build(), torch.GradScaler("cpu")
    for step, batch in round.steps(4, model=model, optimizer=optimizer, scaler=scaler, loader=loader):
        optimizer.zero_grad()
        scaler.scale(model(batch).sum() * (1e38 if step == 2 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    return weights(model), scaler.get_scale()


def with_closure(round):
    model, optimizer, loader = build(torch.optim.LBFGS, max_iter=3)

    def closure():
        optimizer.zero_grad()
        (loss := model(loader.dataset).square().mean()).backward()
        return loss.detach()

    for _ in round.steps(3, model=model, optimizer=optimizer):
        optimizer.step(closure)
    return weights(model)


def breaks(round, *, continues=False):
    model, optimizer, loader = build()
    loop = round.steps(6, model=model, optimizer=optimizer, loader=loader)
    if continues:
        loop.continue_after_break()
    for step, batch in loop:
        if step == 3:
            break
        update(model, optimizer, batch)
    model[0].weight.data *= 2
    return weights(model), loop.step


def temporary_optimizer(round):
    model, optimizer, loader = build()
    for _, batch in round.steps(3, model=model, optimizer=optimizer, loader=loader):
        update(model, torch.optim.SGD([batch.requires_grad_()]), batch)
        update(model, optimizer, batch)
    return weights(model)


@pytest.mark.parametrize(
    ("train", "steps"),
    [
        (epochs, range(1, 11)),
        (by_hand, [3, 4, 6, 8]),
        (two_intervals, range(1, 7)),
        (unused_layer, range(1, 5)),
        (scaled, [1, 3, 4]),
        (with_closure, [1, 2, 3]),
        (breaks, [1, 2, 3]),
        (temporary_optimizer, [1, 2, 3]),
    ],
)
def test_every_checkpoint_resumes_exactly(train, steps):
    calm = Run(train)
    assert (list(calm.saved), calm.last) == (list(steps), [steps[-1]])
    assert sorted([*steps, *calm.postponed]) == list(range(1, steps[-1] + 1))
    for step in steps:
        assert Run(train, calm.saved, step).result == calm.result, step
    torch.manual_seed(0)
    assert perdure.resilient(train)() == calm.result, "without perdure run"


class Stream:
    def __iter__(self):
        yield from range(5)


@pytest.mark.parametrize(("loader", "count"), [(lambda: range(5), 2), (Stream, 2), (lambda: iter(Stream()), None)])
def test_groups_end_with_their_epoch(loader, count):
    def train(round):
        loop = round.steps(epochs=count, accumulate=2, loader=loader())
        return [(each, loop.starts_epoch, loop.ends_epoch) for _, each in loop if loop.batch_index == each[0]]

    calm = Run(train)
    assert calm.result == [([0, 1], True, False), ([2, 3], False, False), ([4], False, True)] * (count or 1)
    for step in calm.saved:
        assert Run(train, calm.saved, step).result == calm.result[step:]


def test_a_completed_training_continues_with_more_epochs_in_their_order():
    sampler = DistributedSampler(range(6), 1, 0)

    def train(count):
        return lambda round: [
            each for _, each in round.steps(epochs=count, loader=DataLoader(range(6), None, sampler=sampler))
        ]

    first = Run(train(1))
    second = Run(train(2), first.saved, 6)
    assert sampler.epoch == 1
    assert first.result != second.result == list(sampler)


def test_the_dataset_receives_the_epoch():
    class Shifted(torch.utils.data.IterableDataset):
        def set_epoch(self, epoch):
            self.first = 10 * epoch

        def __iter__(self):
            yield from (self.first, self.first + 1)

    def train(round):
        return [each for _, each in round.steps(4, loader=DataLoader(Shifted(), None))]

    calm = Run(train)
    assert (calm.result, Run(train, calm.saved, 3).result) == ([0, 1, 10, 11], [11])


def test_the_state_is_checked_once_if_no_checkpoint_is_due():
    with patch.object(Run, "due", return_value=False):
        assert Run(epochs).checks == 1


def test_a_training_continues_after_a_break_on_request():
    assert Run(lambda round: breaks(round, continues=True), Run(breaks).saved, 3).last == [6]


def test_an_interrupt_while_an_exception_closes_the_loop_prints_nothing(monkeypatch):
    def train(round):
        for _ in round.steps(2):
            raise OSError("a peer has died")

    printed = []
    monkeypatch.setattr(sys, "unraisablehook", printed.append)
    interrupt = patch("perdure.worker_runtime.training.loop.steps.is_breaking", side_effect=KeyboardInterrupt)
    with interrupt as interrupted, pytest.raises(OSError, match="a peer"):
        Run(train)
    assert interrupted.called
    assert not printed


def test_a_stored_record_of_format_1_resumes():
    saved = Run(breaks).saved
    saved[3]["perdure_loop"] = pickle.loads((Path(__file__).parents[3] / "stored" / "loop-1.pickle").read_bytes())
    assert Run(breaks, saved, 3).result[1] == 3


def test_a_stored_record_of_evaluations_predicts_the_next_one():
    evaluations = Evaluations(first_step=None)
    evaluations.restore(json.loads((Path(__file__).parents[3] / "stored" / "evaluations-1.json").read_text()))
    assert [step for step in range(7, 11) if evaluations.has_one_between(step - 1, step)] == [9]


@pytest.mark.parametrize("handle", [lambda loop: None, lambda loop: sys.exit(0), None])
def test_a_caught_exception_ends_the_training_only_with_finish(handle):
    def train(round):
        loop = round.steps(5)
        try:
            for step, _ in loop:
                assert step < 3
        except AssertionError:
            (handle or type(loop).finish)(loop)

    if handle is None:
        assert Run(train).last == [3]
        return
    with pytest.raises(RuntimeError, match=r"step 3 .* neither finished nor saved.*loop.finish"):
        Run(train, saved := {})
    assert list(saved) == [1, 2]


def test_an_error_of_the_save_at_a_break_fails_the_function():
    def train(round):
        for _ in round.steps(5):
            break

    with patch.object(Run, "save", side_effect=MemoryError), pytest.raises(MemoryError):
        Run(train)


def test_should_stop_in_the_body_lets_the_step_finish():
    def train(round):
        round._stop.limit, stats = 2, {"finished": 0}
        for step, _ in round.steps(5, stats=stats):
            if round.should_stop(step):
                break
            stats["finished"] = step

    with pytest.raises(SystemExit):
        Run(train, saved := {})
    assert saved[max(saved)]["stats"] == {"finished": 2}


@pytest.mark.parametrize("is_early", [False, True])
def test_a_break_for_a_stop_signal_saves_only_a_whole_step_and_does_not_end_the_training(is_early):
    def train(round):
        stats = {"finished": []}
        for step, _ in round.steps(3, stats=stats):
            round._stop.signalled = stops = step == 2 and not round.resume
            if stops and is_early:
                break
            stats["finished"].append(step)
            if stops:
                break
        return stats["finished"]

    saved = Run(train).saved
    assert (max(saved), Run(train, saved, max(saved)).result) == (2 - is_early, [1, 2, 3])


def test_a_later_job_keeps_its_options_and_new_keys():
    def train(steps, **values):
        def function(round):
            for _ in round.steps(steps, values=values):
                values["sum"] += values["options"]["rate"]
                values.pop("once", None)
            return values

        return function

    saved = Run(train(1, sum=0, once=1, options={"rate": 1})).saved
    for step in (1, 2):
        later = Run(train(2, sum=5, once=1, options={"rate": 10}, new={"a": []}), saved, step)
        assert later.result == {"sum": 11, "options": {"rate": 10}, "new": {"a": []}}


@pytest.mark.parametrize("missing", ["model", "optimizer", "scheduler", "scaler"])
def test_state_that_was_not_passed_is_refused(missing):
    def train(round):
        (model, optimizer, loader), scaler = build(), torch.GradScaler("cpu")
        state = {"model": model, "optimizer": optimizer, "scheduler": ReduceLROnPlateau(optimizer), "scaler": scaler}
        for _, batch in round.steps(2, loader=loader, **{**state, missing: None}):
            scaler.scale(model(batch).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            state["scheduler"].step(1.0)

    with pytest.raises(RuntimeError, match=f"was not passed.*{missing}={missing}"):
        Run(train)


@pytest.mark.parametrize(
    ("train", "message"),
    [
        (lambda round: round.steps(3, best=1.0), "keep the value in a dict"),
        (lambda round: round.steps(2.5), "integer of at least 0 as total"),
        (lambda round: round.steps(epochs=2), "needs a loader"),
        (lambda round: round.steps(epochs=2, loader=iter("ab")), "only once"),
        (lambda round: list(round.steps(3, loader=[])), "has no batch"),
        (lambda round: [list(round.steps(1)), list(round.steps(1))], "second loop.*perdure.epochs"),
    ],
)
def test_misuse_is_refused(train, message):
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        Run(train)


def test_a_variable_of_the_body_is_explained_after_a_completed_training():
    def train(round):
        for step, _ in round.steps(2):
            message = f"step {step}"
        return message

    with pytest.raises(UnboundLocalError, match="had ended at step 2"):
        Run(train, Run(train).saved, 2)


def test_the_loop_leaves_no_hook_and_no_reference():
    def train(round):
        model, optimizer, loader = build()
        for _, batch in round.steps(2, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch)
        return weakref.ref(model)

    Run(train)  # lazy imports keep frames alive
    original = torch.autograd.backward
    gc.disable()
    try:
        assert Run(train).result() is None
    finally:
        gc.enable()
    assert torch.autograd.backward is original


def clearing(clear):
    def train(round):
        model, optimizer, loader = build()
        for step, batch in round.steps(6, model=model, optimizer=optimizer, loader=loader):
            loss = model(batch).square().mean()
            if step > 1:
                clear(model, step)
            loss.backward()
            optimizer.step()
        return weights(model)

    return train


@pytest.mark.parametrize(
    "clear", [lambda *_: None, lambda model, _: model[0].zero_grad(), lambda model, step: step % 4 or model.zero_grad()]
)
def test_gradients_that_are_not_cleared_are_saved(monkeypatch, clear):
    doubts = []
    monkeypatch.setattr(current_check(), "note_doubt", lambda find: doubts.append(find()))
    calm = Run(train := clearing(clear))
    for step in range(2, 6):
        resumed = Run(train, {step: calm.saved[step]}, step)
        assert resumed.result == Run(train, resumed.saved, step + 1).result == calm.result
    assert not doubts
    Run(train, calm.saved, 1)
    assert "zero_grad" in doubts[0].refusal


def test_the_pending_gradients_of_an_added_layer_are_saved():
    def train(round):
        model, optimizer, loader = build()
        other, fast, _ = build()
        for step, batch in round.steps(6, model=model, optimizer=optimizer, other=other, fast=fast, loader=loader):
            output = model(batch)
            output.square().sum().backward()
            update(other, fast, batch)
            if step % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
            if step == 2:
                model.append(torch.nn.Linear(output.shape[-1], 1))
                optimizer.add_param_group({"params": model[-1].parameters()})
        return weights(model)

    calm = Run(train)
    assert Run(train, calm.saved, 3).result == calm.result


def test_a_trained_tensor_in_an_attribute_of_the_model_counts_as_passed():
    def train(round):
        model, _, loader = build()
        model[0].scales = [torch.ones(3, requires_grad=True)]
        optimizer = torch.optim.Adam([*model.parameters(), *model[0].scales], lr=0.1)
        for _, batch in round.steps(4, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch * model[0].scales[0])
        return weights(model), model[0].scales[0].tolist()

    calm = Run(train)
    assert Run(train, calm.saved, 2).result == calm.result


def with_master_weights(round):
    (model, _, loader), (master, optimizer, _) = build(), build()
    for _, batch in round.steps(4, model=model, master=master, optimizer=optimizer, loader=loader):
        model(batch).sum().backward()
        for own, other in zip(master.parameters(), model.parameters(), strict=True):
            own.grad, other.grad = other.grad if own.grad is None else own.grad.copy_(other.grad), None
        optimizer.step()
    return weights(master)


@pytest.mark.parametrize(
    "train",
    [
        epochs,
        with_closure,
        with_master_weights,
        clearing(lambda model, _: [p.grad.data.zero_() for p in model.parameters()]),
    ],
)
def test_gradients_that_are_cleared_or_overwritten_are_not_saved(train):
    calm = Run(train)
    assert not any(each["perdure_loop"]["gradients"] for each in calm.saved.values())
    assert Run(train, calm.saved, 1).result == calm.result


def test_a_requested_save_happens_once_at_the_next_boundary():
    def train(round):
        model, optimizer, loader = build()
        loop = round.steps(10, model=model, optimizer=optimizer, loader=loader)
        for step, batch in loop:
            if step in (2, 5):
                loop.request_save()
            model(batch).sum().backward()
            if step % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()

    with patch.object(Run, "due", return_value=False):
        assert list(Run(train).saved) == [2, 6, 10]

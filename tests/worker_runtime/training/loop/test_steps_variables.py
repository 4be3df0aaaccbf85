"""The variables that a script passes to a loop by name. tests/faults/loops/test_script_loops.py has the real jobs."""

from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from perdure.checkpoint_io.restore.plan import StateMismatch
from perdure.worker_runtime.training.state.variables import LoopVariables

from .runs import Run

best = 0.5


def test_locals_cells_globals_and_attributes_are_read_and_assigned():
    count = 0
    captured = None
    batch = torch.zeros(2)
    trainer = SimpleNamespace(step=7)
    variables = LoopVariables({"count": count, "captured": captured, "data": batch, "best": best, "step": trainer.step})
    assert set(variables.keywords.values()) == {"count", "captured", "data", "best", "step"}
    count = 1
    variables.read()
    assert variables.values["count"] == 1

    variables.values.update({"count": 2, "captured": 3, "batch": 4, "best": 5, "trainer.step": 6})
    variables.write()
    assert (count, (lambda: captured)(), batch, best, trainer.step) == (2, 3, 4, 5, 6)
    variables.put_back()
    assert (count, best, trainer.step) == (2, 0.5, 7)


def test_a_number_needs_a_variable_of_its_name():
    count = 0
    assert LoopVariables({"step": count}).keywords == {}


def test_an_attribute_is_saved_although_a_local_has_its_name_and_value():
    def train(round, seen=0):
        trainer = SimpleNamespace(seen=seen)
        for step, _ in round.steps(4, seen=trainer.seen):
            trainer.seen += step
        return trainer.seen

    assert Run(train, Run(train).saved, 2).result == 10


def test_a_function_that_has_returned_may_pass_what_is_restored_in_place():
    def create_loop(round, stats, scheduler=None):
        return round.steps(4, stats=stats, scheduler=scheduler)

    def train(round):
        stats = {"sum": 0}
        for step, _ in create_loop(round, stats):
            stats["sum"] += step
        return stats

    assert Run(train, Run(train).saved, 2).result == {"sum": 10}


def test_a_number_of_a_function_that_has_returned_is_refused():
    def create_loop(round, count=0):
        return round.steps(4, count=count)

    with pytest.raises(RuntimeError, match="cannot assign to the variable count"):
        Run(lambda round: list(create_loop(round)))


def summing(round, summed=0, weight=1):
    for _ in round.steps(4, summed=summed, weight=weight):
        summed += weight
    return summed


def test_a_later_job_keeps_only_the_new_values_that_training_had_not_changed(capfd):
    assert Run(lambda round: summing(round, 100, 10), Run(summing).saved, 2).result == 22
    log = capfd.readouterr().err
    assert "weight keeps this job's value 10 instead of 1" in log
    assert "summed is restored to 2, although this job starts with 100" in log


def test_a_changed_variable_that_is_no_longer_passed_is_refused():
    def renamed(round, count=0, weight=1):
        list(round.steps(4, count=count, weight=weight))

    with pytest.raises(StateMismatch, match=r"changed .?summed.?, but the script no longer passes"):
        Run(renamed, Run(summing).saved, 2)


class WithDefault:
    best = None


def under_another_name(round):
    best_loss = None
    for step, _ in round.steps(4, best=best_loss):
        best_loss = step


def in_a_class(round):
    trainer = WithDefault()
    for step, _ in round.steps(4, best=trainer.best):
        trainer.best = step


def in_an_enclosing_function(round):
    best = None

    def train():
        nonlocal best
        for step, _ in round.steps(4, best=best):
            best = step

    train()


@pytest.mark.parametrize("train", [under_another_name, in_a_class, in_an_enclosing_function])
def test_a_none_that_could_not_be_restored_is_named_once_it_changes(train, capfd):
    def strictly(round):
        round.settings = replace(round.settings, inexact_data="refuse")
        train(round)

    assert Run(train).last == [4]
    assert capfd.readouterr().err.count("has assigned to") == 1
    with pytest.raises(RuntimeError, match=r"has assigned to .*best"):
        Run(strictly)


def test_a_none_that_stays_may_have_any_name(capfd):
    def train(round):
        model_ema = loss = None
        for step, _ in round.steps(4, ema=model_ema, scheduler=None):
            loss = step
        return loss

    assert Run(train).result == 4
    assert "has assigned to" not in capfd.readouterr().err

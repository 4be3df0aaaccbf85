"""The objects that a script has not passed to its loop. tests/faults/loops/test_own_variables.py has the real jobs."""

import copy
import os
import pickle

import numpy as np
import pytest
import torch
from torch import nn

from perdure.checkpoint_io.restore.plan import StateMismatch

from ..loop.runs import Run, build, update, weights


def saved_objects(run, step):
    return {name.removeprefix("perdure_objects.") for name in run.saved[step] if name.startswith("perdure_objects.")}


def assert_every_resume_is_exact(train):
    first = Run(train)
    for step in first.saved:
        assert Run(train, first.saved, step).result == first.result, step
    return first


def test_an_object_is_saved_from_the_first_checkpoint_after_its_change_and_only_once():
    def train(round):
        model, optimizer, loader = build()
        layer, wrapper, parameters = model[0], nn.ModuleList([model]), list(model.parameters())
        teacher, bank = copy.deepcopy(model), nn.Embedding(5000, 3)
        average = copy.deepcopy(model)
        average_layer, average_parameters = average[0], list(average.parameters())
        for step, batch in round.steps(6, model=model, optimizer=optimizer, loader=loader):
            update(wrapper[0], optimizer, teacher(batch).detach())
            teacher[0].weight.detach().mul_(1)
            if step >= 2:
                average_parameters[0].data.lerp_(parameters[0].data, 0.5)
            if step == 5:
                bank.weight.data[4321, 1] = 7  # no sample has this element
        return weights(layer, average_layer, bank)

    first = assert_every_resume_is_exact(train)
    assert [saved_objects(first, step) for step in (1, 2, 4, 5)] == [
        set(),
        {"average"},
        {"average"},
        {"average", "bank"},
    ]


class EarlyStopping:
    def __init__(self):
        self.best_model, self.waited = None, 0

    def note(self, model, *, is_best):
        self.waited += 1
        if is_best:
            self.best_model, self.waited = copy.deepcopy(model), 0


def test_copies_of_the_weights_come_back_in_containers_and_holders():
    def train(round):
        model, optimizer, loader = build()
        stopping, snapshots, best = EarlyStopping(), [], {"step": 0, "state": None}
        shadows = {name: each.detach().clone() for name, each in model.named_parameters()}
        averages = [copy.deepcopy(model), copy.deepcopy(model)]
        same_shadows, latest = [shadows], None
        for step, batch in round.steps(6, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch)
            stopping.note(model, is_best=step in (1, 3))
            for name, each in model.named_parameters():
                shadows[name] = shadows[name].lerp(each.detach(), 0.5)
            averages[1][0].weight.data += model[0].weight.data
            if step % 2:
                snapshots.append(copy.deepcopy(model))
            if step == 2:
                best.update(step=step, state=copy.deepcopy(model.state_dict()))
                latest = model.state_dict()  # still follows the model
        tensors = [*same_shadows[0].values(), *best["state"].values(), *latest.values()]
        return weights(stopping.best_model, *snapshots, *averages), [each.tolist() for each in tensors], stopping.waited

    assert_every_resume_is_exact(train)


def test_a_new_copy_does_not_overwrite_the_object_that_its_variable_began_with():
    def train(round):
        model, optimizer, loader = build()
        initial = copy.deepcopy(model)
        best, current = initial, model
        for step, batch in round.steps(4, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch)
            if step == 2:
                best = current = copy.deepcopy(model)
        return weights(model, initial, best), best is current

    assert_every_resume_is_exact(train)


def test_a_copy_from_within_an_epoch_is_stored_once_and_reaches_the_next_epochs():
    def train(round):
        model, optimizer, loader = build()
        best, sums = None, 0.0
        for epoch, batches in round.epochs(3, model=model, optimizer=optimizer, loader=loader):
            scratch = copy.deepcopy(model) if best is None else best
            for number, batch in enumerate(batches):
                update(model, optimizer, batch)
                sums += scratch[0].weight.sum().item()
                if (epoch, number) == (0, 1):
                    best = copy.deepcopy(model)
        return weights(best), sums

    first = assert_every_resume_is_exact(train)
    assert saved_objects(first, 3) == {"best"}
    assert "best" not in str(first.saved[3]["perdure_epoch"]["record"][4])


def averaging(round, *, has_average=True):
    model, optimizer, loader = build()
    average = copy.deepcopy(model) if has_average else None
    best = None
    for _, batch in round.steps(4, model=model, optimizer=optimizer, loader=loader):
        update(model, optimizer, batch)
        if average is not None:
            average.load_state_dict(model.state_dict())
        best = best or copy.deepcopy(model)


def test_a_saved_object_that_the_script_no_longer_creates_is_refused():
    with pytest.raises(StateMismatch, match=r"average.*no longer creates"):
        Run(lambda round: averaging(round, has_average=False), Run(averaging).saved, 2)


def test_a_pickle_is_not_read_without_the_class_that_needs_trust():
    saved = Run(averaging).saved
    assert saved[2]["perdure_objects.best"]["reader"] is pickle.Unpickler
    saved[2]["perdure_objects.best"]["reader"] = None
    with pytest.raises(StateMismatch, match=r"variable best.*not trusted"):
        Run(averaging, saved, 2)


def test_temporaries_and_data_are_not_saved():
    def train(round):
        model, optimizer, loader = build()
        predictions = []
        for _, batch in round.steps(3, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch)
            probe = copy.deepcopy(model)
            predictions.append(probe(batch).detach() + torch.ones(7, 1, 1))

    assert saved_objects(Run(train), 3) == set()


def test_data_comes_back_with_the_number_that_guards_its_assignment():
    def train(round):
        count, best, best_path, best_metrics, unguarded = 0, 0, None, {}, None
        for step, _ in round.steps(4):
            if count == 0:
                fixed_batch = torch.full((3,), step), np.arange(2)
            count += 2
            is_best = 2 - abs(step - 2) > best
            if is_best:
                best, best_path, best_metrics = step, f"model {step}", {"loss": torch.tensor(0.5), "step": [step]}
            unguarded = unguarded or "the file of this process"
        return best_path, best_metrics, [each.tolist() for each in fixed_batch]

    first = assert_every_resume_is_exact(train)
    assert saved_objects(first, 3) == {"fixed_batch", "best_path", "best_metrics"}
    assert "reader" not in first.saved[3]["perdure_objects.best_metrics"]


def test_a_copy_is_stored_without_its_token_and_gets_that_of_the_next_job(monkeypatch):
    def train(round):
        model, best = nn.Linear(2, 2), None
        model.header = f"Bearer {os.environ['HUB_TOKEN']}"
        for _ in round.steps(2, model=model):
            best = best or copy.deepcopy(model)
        return best.header

    monkeypatch.setenv("HUB_TOKEN", "the first secret value")
    saved = Run(train).saved
    assert b"first secret" not in pickle.dumps(saved[1]["perdure_objects.best"])
    monkeypatch.setenv("HUB_TOKEN", "the second secret value")
    assert Run(train, saved, 1).result == "Bearer the second secret value"


def test_the_weights_of_a_layer_that_training_has_added_stay_those_of_the_model():
    def train(round):
        model, added = nn.Sequential(nn.Linear(2, 2)), None
        for step, _ in round.steps(3, model=model):
            if step == 1:
                model.append(nn.Linear(2, 2))
                added = list(model[1].parameters())
        return added[0] is model[1].weight

    assert Run(train, Run(train).saved, 2).result


def test_a_list_that_collects_values_for_the_log_is_soon_left_out():
    def train(round):
        count, losses = 0, []
        for step, _ in round.steps(9):
            if count % 100 == 0:
                losses = []
            count += 2
            losses.append(step)

    assert saved_objects(Run(train), 9) == set()


class Scale:
    def __init__(self, factor):
        self.factor, self.function = factor, torch.mul


def test_a_guarded_object_comes_back_with_its_guard():
    def train(round):
        count, transform, factors = 0, Scale(1), 0
        for _ in round.steps(5):
            count += 2
            if count == 4:
                transform = Scale(3)
            factors += transform.factor
        return factors

    assert assert_every_resume_is_exact(train).result == 13


@pytest.mark.parametrize("load", [np.zeros, lambda size: memoryview(bytes(size))], ids=["large", "no data"])
def test_a_cache_that_is_not_saved_is_built_again(load, monkeypatch):
    monkeypatch.setattr("perdure.worker_runtime.training.own_variables.entry.CACHE_BYTES", 500)

    def train(round):
        loaded, tokens, seen = -1, None, 0
        for step, _ in round.steps(5):
            if step // 3 != loaded:
                loaded = step // 3
                tokens = load(100 + loaded)
            seen += len(tokens)
        return seen

    first = assert_every_resume_is_exact(train)
    assert first.result == 503
    assert saved_objects(first, 4) == set()


def test_a_buffer_may_grow_or_appear():
    def train(round):
        model, optimizer, loader = build()
        teacher = nn.Sequential(nn.Linear(1, 1))
        teacher.register_buffer("positions", torch.zeros(1))
        for step, batch in round.steps(4, model=model, optimizer=optimizer, loader=loader):
            update(model, optimizer, batch)
            if step == 2:
                teacher.positions = torch.arange(5.0)
                teacher[0].register_buffer("mask", torch.ones(2, dtype=torch.bool))
        return [buffer.tolist() for buffer in teacher.buffers()]

    assert_every_resume_is_exact(train)

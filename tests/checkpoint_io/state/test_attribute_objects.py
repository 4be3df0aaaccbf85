"""Objects without a state dict are restored in place."""

import argparse
import collections
import copy
import dataclasses
import io
import pathlib
import random
import types
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState
from tqdm import tqdm

from perdure import ResumableLoader, checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch
from perdure.checkpoint_io.state.options import INITIAL, InitialValues
from perdure.checkpoint_io.state.sharded import ShardedState

from ..restore.sample_targets import Bundle, equal, saved  # noqa: F401

# ruff: noqa: F811


@dataclasses.dataclass(slots=True)
class Slotted:
    inside: object


def local_class():
    @dataclasses.dataclass
    class Local:
        inside: object

    return Local


@pytest.mark.parametrize("extra", [(0, 1), (None, torch.ones(1)), (torch.ones(1), 2.0)], ids=str)
@pytest.mark.parametrize("kind", [Bundle, Slotted, local_class(), types.SimpleNamespace])
def test_the_trainers_references_see_the_saved_values(saved, kind, extra):
    def contents(n):
        data = [[n] * n, {n}, collections.deque([n]), collections.Counter({n: 2}), np.full(2, n), Bundle(n)]
        return [random.Random(n), np.random.default_rng(n), *data]

    held, wanted = contents(1), contents(3)
    fresh = kind(inside=[*held, extra[0]])
    checkpoint_io.load(saved({"x": kind(inside=[*wanted, extra[1]])}), {"x": fresh})
    assert repr([*held[2:], fresh.inside[-1]]) == repr([*wanted[2:], extra[1]])
    assert [each.random() for each in held[:2]] == [each.random() for each in wanted[:2]]


def test_immutable_values_are_replaced(saved):
    path = pathlib.Path("old")
    fresh = Bundle(path)
    checkpoint_io.load(saved({"x": Bundle(pathlib.Path("new"))}), {"x": fresh})
    assert (str(path), str(fresh.inside)) == ("old", "new")


class Average:
    def __init__(self, model, key):
        self.model, self.parameters, self.key, self.count = model, list(model.parameters()), lambda p: key(p), 0
        self.shadow = {key(each): each.data for each in self.parameters}
        self.teacher, self.generator = copy.deepcopy(model), torch.Generator()

    def update(self):
        self.count += 1
        for each in self.parameters:
            self.shadow[self.key(each)] = self.shadow[self.key(each)] + torch.rand((), generator=self.generator)


@pytest.mark.parametrize("key", [id, lambda each: each, lambda each: str(each.ndim)])
def test_a_weight_average_keeps_referring_to_the_model(saved, key):
    old, new = ({"average": Average(model := nn.Linear(3, 3), key), "model": model} for _ in range(2))
    old["average"].update()
    assert len(ShardedState(old).flatten(0).tensors) == 6, "the model is saved once"
    checkpoint_io.load(saved(old), dict(new))
    assert new["average"].model is new["model"]
    assert new["average"].parameters[0] is new["model"].weight

    def continued(average):
        average.update()
        return average.count, [*average.shadow.values()], average.model.state_dict(), average.teacher.state_dict()

    equal(continued(new["average"]), continued(old["average"]))


def test_objects_that_training_has_added_are_created(saved):
    def state_of(count):
        return {
            "list": [Bundle(torch.ones(n + 1)) for n in range(count)],
            "x": Bundle([Slotted(torch.ones(1))] * count),
        }

    fresh = state_of(0)
    checkpoint_io.load(saved(state_of(2)), dict(fresh))
    assert repr(fresh) == repr(state_of(2))


def test_a_slice_of_other_data_is_not_overwritten(saved):
    data = torch.arange(4)
    fresh = Bundle(data[:2])
    checkpoint_io.load(saved({"x": Bundle(data[2:])}), {"x": fresh})
    assert (data.tolist(), fresh.inside.tolist()) == ([0, 1, 2, 3], [2, 3])


def test_a_model_that_does_not_exist_yet_is_refused(saved):
    with pytest.raises(StateMismatch, match=r"'best\.inside'.*create it before the restore"):
        checkpoint_io.load(saved({"best": Bundle(nn.Linear(1, 1))}), {"best": Bundle(None)})


def test_options_of_unknown_origin_do_not_override_the_command_line(saved):
    state = {"args": (args := argparse.Namespace(steps=20))}
    checkpoint_io.load(saved({"args": argparse.Namespace(steps=10)}), state)
    assert (args.steps, state["args"].steps) == (20, 10)


def test_a_record_of_metrics_may_have_grown(saved):
    later = {"best": 0.5, "history": [{"step": 0}, {"step": 1}], "weights": {"w": torch.ones(2)}}
    fresh = {"best": 9.0, "history": (history := [{"step": 0}])}
    checkpoint_io.load(saved({"stats": later}), {"stats": fresh})
    equal(fresh, later)
    assert fresh["history"] is history


def test_a_checkpoint_of_an_earlier_release_leaves_a_configuration_alone(saved):
    state = {"config": (config := Bundle(200)), INITIAL: InitialValues()}
    checkpoint_io.load(saved({"config": Bundle(100)}), state)
    assert (config.inside, state["config"].inside) == (200, 100)


def test_an_object_may_refer_to_the_wrapped_loader(saved):
    loader = torch.utils.data.DataLoader(range(4))
    state = {"trainer": Bundle(loader), "loader": ResumableLoader(loader)}
    checkpoint_io.load(saved(state), state)
    assert state["trainer"].inside is loader


@pytest.mark.parametrize("create", [ThreadPoolExecutor, lambda: tqdm(file=io.StringIO()), lambda: weakref.ref(Bundle)])
def test_what_belongs_to_the_process_stays(saved, create):
    resource = create()
    fresh = types.SimpleNamespace(resource=resource, count=0)
    checkpoint_io.load(saved({"x": types.SimpleNamespace(resource=create(), count=3)}), {"x": fresh})
    assert fresh.resource is resource
    assert fresh.count == 3


def test_data_in_the_packages_of_the_process_is_saved(saved):
    def holder(number):
        return Bundle([torch.GradScaler("cpu", init_scale=number), PostLocalSGDState(None, None, number)])

    fresh = holder(1)
    checkpoint_io.load(saved({"x": holder(4)}), {"x": fresh})
    scaler, hook = fresh.inside
    assert (scaler.get_scale(), hook.start_localSGD_iter) == (4, 4)


def test_a_resource_saves_the_stateful_objects_that_its_owner_lacks(saved):
    def trainer(scale):
        resource = ThreadPoolExecutor()
        resource.models, resource.scaler = [nn.Linear(1, 1)], torch.GradScaler("cpu", init_scale=scale)
        return types.SimpleNamespace(resource=resource, model=resource.models[0])

    old, new = trainer(4), trainer(1)
    assert len(ShardedState({"x": old}).flatten(0).tensors) == 2, "the model is saved once"
    checkpoint_io.load(saved({"x": old}), {"x": new})
    assert new.resource.models == [new.model]
    assert new.resource.scaler.get_scale() == 4

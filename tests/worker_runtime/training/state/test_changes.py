"""`exact_state` saves the changes of a model that its state dict hides, and nothing else."""

import pytest
import torch
from torch import nn

import perdure
from perdure import checkpoint_io
from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.state.state import state_with

from ....checkpoint_io.restore.sample_targets import App, equal, saved  # noqa: F401

# ruff: noqa: F811


def build():
    model = nn.Sequential(nn.Linear(2, 2), nn.Dropout())
    for name, size in (("count", 1), ("queue", 50_000), ("mask", 50_000), ("cache", 2)):
        model.register_buffer(name, torch.zeros(size), persistent=False)
    model.register_buffer("mean", torch.zeros(1).bfloat16())
    model.length = 2
    return model


@pytest.mark.filterwarnings("ignore:.*converted")
def test_changes_are_restored(saved):
    old, new = build(), build()
    perdure.exact_state(model=old)
    old[0].weight.requires_grad_(False)
    old[1].eval()
    old.count.data += 1
    old.queue[7] = 1
    old.mask.zero_()
    old.cache, old.length, old.mean = torch.ones(5), 5, old.mean + torch.rand(1)
    state = perdure.exact_state(model=old)
    assert list(state["perdure"]["changes"].state_dict()["tensors"]) == ["model.queue#1"]
    checkpoint_io.load(saved(state), perdure.exact_state(model=new))
    equal(dict(new.named_buffers()), dict(old.named_buffers()))
    assert (new[0].weight.requires_grad, new[0].training, new[1].training, new.length) == (False, True, False, 5)


@pytest.mark.filterwarnings("ignore:.*model.mask.*built with other values")
@pytest.mark.parametrize("is_old_checkpoint", [False, True])
def test_a_later_job_keeps_its_own_choices(saved, is_old_checkpoint):
    state, new = perdure.exact_state(model=build()), build().requires_grad_(False)
    if is_old_checkpoint:
        del state["perdure"]["modules"], state["perdure"]["groups"], state["perdure"]["changes"]
    new.mask += 1
    checkpoint_io.load(saved(state), perdure.exact_state(model=new))
    assert (new[0].weight.requires_grad, new.mask[0]) == (False, 1)


@pytest.mark.parametrize("at_boundary", [False, True])
def test_a_checkpoint_in_the_middle_of_an_evaluation_does_not_end_the_training_mode(saved, at_boundary):
    entries, new = {"model": build()}, build()
    state = state_with(entries, Changes(entries, at_boundary=at_boundary))
    state["model"].eval()
    checkpoint_io.load(saved(state), perdure.exact_state(model=new))
    assert new[1].training is not at_boundary


def test_a_buffer_may_return_to_its_initial_value(saved):
    state, new = perdure.exact_state(model=build()), build()
    state["model"].count += 1
    saved(state)
    state["model"].count.zero_()
    checkpoint_io.load(saved(state), perdure.exact_state(model=new))
    assert new.count == 0


def test_a_parameter_group_that_training_has_added_is_created(saved):
    def state_of():
        model = nn.Linear(2, 2)
        model.weight.requires_grad_(False)
        return perdure.exact_state(model=model, optimizer=torch.optim.Adam([model.bias]))

    def learn(state):
        state["model"].zero_grad()
        state["model"](torch.ones(2)).square().sum().backward()
        state["optimizer"].step()
        return state["model"].state_dict()

    old = state_of()
    old["optimizer"].add_param_group({"params": [old["model"].weight.requires_grad_()], "lr": 0.3})
    learn(old)
    for _ in range(2):
        checkpoint_io.load(saved(old), new := state_of())
        equal(learn(new), learn(old))
        old = new


def test_a_state_that_is_built_again_for_each_save_keeps_the_first_set_up(saved):
    def state_of(model):
        return perdure.exact_state(step=0, app=App(model, torch.optim.SGD(model.parameters())), models={"a": model})

    old, new = build(), build()
    state_of(old)
    old.length = 7
    checkpoint_io.load(saved(state_of(old)), state_of(new))
    assert new.length == 7


def test_large_parameters_in_a_list_may_grow(saved):
    old, new = (perdure.exact_state(points=[nn.Parameter(torch.zeros(20_000))]) for _ in range(2))
    old["points"][0] = nn.Parameter(torch.ones(30_000))
    checkpoint_io.load(saved(old), new)
    equal(new["points"], old["points"])


@pytest.mark.parametrize("source", ["a checkpoint without changes", "the script's own file"])
def test_a_loaded_optimizer_state_is_stored_once(saved, source):
    def state_of():
        model = nn.ParameterList(torch.ones(8, 1024) for _ in range(16))
        return perdure.exact_state(model=model, optimizer=torch.optim.Adam(model.parameters()))

    def size_of(path):
        return sum(file.stat().st_size for file in path.iterdir())

    first, second, third = state_of(), state_of(), state_of()
    sum(first["model"]).sum().backward()
    first["optimizer"].step()
    del first["perdure"]["changes"]
    path = saved(first)
    first_size = size_of(path)
    if source == "the script's own file":
        second["optimizer"].load_state_dict(first["optimizer"].state_dict())
    else:
        checkpoint_io.load(path, second)
    path = saved(second)
    assert size_of(path) < 1.1 * first_size
    checkpoint_io.load(path, third)
    equal(third["optimizer"].state_dict(), first["optimizer"].state_dict())


def test_the_parameter_groups_of_a_released_checkpoint_are_added():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD([model.bias])
    groups = perdure.exact_state(model=model, optimizer=optimizer)["perdure"]["groups"]
    groups.load_state_dict({"names_v1": ({"optimizer": [["model.bias"], ["model.weight"]]},)})
    assert optimizer.param_groups[1]["params"][0] is model.weight


def test_a_replaced_parameter_keeps_its_values_if_training_still_refers_to_it(saved):
    old, new = (perdure.exact_state(model=nn.Linear(2, 2)) for _ in range(2))
    model = old["model"]
    model.earlier = model.weight
    model.weight = nn.Parameter(torch.ones(2, 2))
    checkpoint_io.load(saved(old), new)
    equal(new["model"].state_dict(), model.state_dict())

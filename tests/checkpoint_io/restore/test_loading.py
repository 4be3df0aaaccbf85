"""After a restore, each object reports the tensors that it saved, or the restore is refused."""

import copy
import itertools
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.optim import Optimizer

from perdure import checkpoint_io
from perdure.checkpoint_io.restore import loading
from perdure.checkpoint_io.restore.loading import Loader, Loading
from perdure.checkpoint_io.restore.optimizer_casts import optimizer_dtypes_kept, recorded_casts
from perdure.checkpoint_io.restore.plan import MismatchReasons
from perdure.checkpoint_io.restore.restore import StateMismatch

from ...mentions import Mentions
from .sample_targets import App, Holder, equal, saved  # noqa: F401

# ruff: noqa: F811


class MasterSGD(Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            weight.copy_(state.setdefault("master", weight.float()).sub_(weight.grad.float(), alpha=1e-3))
            state["count"], state["history"] = torch.tensor([1001]), [state["master"] / 3]


def trained(kind, dtype, steps):
    torch.manual_seed(0)
    model = nn.Linear(4, 4, dtype=dtype)
    optimizer = kind(model.parameters())
    for _ in range(steps):
        learn(model, optimizer)
    return model, optimizer


def learn(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(4, dtype=model.weight.dtype)).square().sum().backward()
    optimizer.step()


class Closures:
    def __init__(self, state_dict, load_state_dict):
        self.state_dict, self.load_state_dict = state_dict, load_state_dict


def copying(inner):
    return Closures(lambda: copy.deepcopy(inner.state_dict()), lambda s: inner.load_state_dict(copy.deepcopy(s)))


FORMS = {
    "direct": lambda model, optimizer: {"model": model, "optimizer": optimizer},
    "wrapper": lambda model, optimizer: {"app": App(model, optimizer)},
    "copies": lambda model, optimizer: {"model": model, "optimizer": copying(optimizer)},
}


@pytest.mark.parametrize("kind", [MasterSGD, torch.optim.NAdam])
@pytest.mark.parametrize("form", FORMS)
def test_optimizer_state_keeps_its_dtypes(saved, form, kind):
    old, new = trained(kind, torch.bfloat16, 3), trained(kind, torch.bfloat16, 0)
    checkpoint_io.load(saved(FORMS[form](*old)), FORMS[form](*new))
    equal(new[1].state_dict()["state"], old[1].state_dict()["state"])


def test_a_framework_that_loads_the_optimizer_itself_keeps_the_dtypes():
    old, new = trained(MasterSGD, torch.bfloat16, 3), trained(MasterSGD, torch.bfloat16, 0)
    with optimizer_dtypes_kept(new[0], old[0].state_dict()):
        new[1].load_state_dict(old[1].state_dict())
    equal(new[1].state_dict()["state"], old[1].state_dict()["state"])


@pytest.mark.filterwarnings("ignore:.*converted")
@pytest.mark.parametrize("form", FORMS)
def test_optimizer_state_follows_a_model_that_is_converted(saved, form):
    old, new = trained(torch.optim.Adam, torch.float32, 3), trained(torch.optim.Adam, torch.bfloat16, 0)
    checkpoint_io.load(saved(FORMS[form](*old)), FORMS[form](*new))
    equal(new[1].state[new[0].weight]["exp_avg"], old[1].state[old[0].weight]["exp_avg"].bfloat16())
    learn(*new)


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
def test_a_wrapper_may_rely_on_the_cast(saved):
    def state_of(model, optimizer):
        def halved():
            made = optimizer.state_dict()
            return made | {"state": {n: s | {"exp_avg": s["exp_avg"].half()} for n, s in made["state"].items()}}

        return {"model": model, "optimizer": Closures(halved, optimizer.load_state_dict)}

    new = trained(torch.optim.Adam, torch.float32, 0)
    checkpoint_io.load(saved(state_of(*trained(torch.optim.Adam, torch.float32, 2))), state_of(*new))
    assert new[1].state[new[0].weight]["exp_avg"].dtype == torch.float32


@pytest.mark.parametrize("spoil", [torch.Tensor.half, torch.zeros_like])
def test_a_tensor_that_the_object_holds_is_repaired(saved, spoil):
    class Spoiling(Holder):
        def load_state_dict(self, state):
            self.state = {"w": spoil(state["w"])}

    wanted, holder = {"w": torch.rand(5)}, Spoiling({})
    checkpoint_io.load(saved({"x": Holder(wanted)}), {"x": holder})
    equal(holder.state, wanted)


@pytest.mark.parametrize(
    ("load", "text"),
    [
        (lambda state: {}, "has dropped it"),
        (lambda state: {"w": state["w"].half()}, "is torch.float16"),
        (lambda state: {"w": state["w"].mul_(2)}, "has other values"),
        (lambda state: {"w": state["w"].index_fill(0, torch.tensor(9001), 2)}, "has other values"),
    ],
)
def test_a_tensor_that_cannot_be_repaired_is_refused(saved, load, text):
    held = {}
    broken = Closures(lambda: copy.deepcopy(held), lambda state: held.update(load(state)))
    with pytest.raises(StateMismatch, match=rf"'x\.w' .*{text}"):
        checkpoint_io.load(saved({"x": Holder({"w": torch.rand(10_000)})}), {"x": broken})


def test_an_object_that_overwrites_the_restored_model_is_refused(saved):
    model = nn.Linear(2, 2)
    state = {"model": model, "other": Closures(dict, lambda _: model.reset_parameters())}
    with pytest.raises(StateMismatch, match="restored, and then changed"):
        checkpoint_io.load(saved(state), state)


def test_clocks_and_deferred_loads_are_accepted(saved):
    class Deferred(Holder):
        def load_state_dict(self, state):
            self.pending = state

    ticks, deferred = itertools.count(), Deferred({})
    clock = Closures(lambda: {"value": next(ticks), "tensor": torch.tensor(next(ticks))}, lambda _: None)
    checkpoint_io.load(saved({"clock": clock, "x": Holder({"w": torch.ones(2)})}), {"clock": clock, "x": deferred})
    equal(deferred.pending, {"w": torch.ones(2)})


@pytest.mark.parametrize("fresh", [{"new": torch.zeros(4)}, {"old": torch.zeros(2)}, {"old": torch.zeros(4).half()}])
def test_a_deliberate_conversion_is_logged(saved, fresh):
    class Converting(Holder):
        def load_state_dict(self, state):
            for each in self.state.values():
                each.copy_(state["old"][: len(each)])

    with pytest.warns(RuntimeWarning, match="x.old.*converted"):
        checkpoint_io.load(saved({"x": Holder({"old": torch.ones(4)})}), {"x": Converting(fresh)})
    assert all(each.all() for each in fresh.values())


class KnownNames(Holder):
    """Loads the tensors whose names it has, as an optimizer does that names them by `id`."""

    def load_state_dict(self, state):
        self.state = {name: state.get(name, each) for name, each in self.state.items()}


class Renaming(Holder):
    def load_state_dict(self, state):
        self.state = {"new": state["old"]}


@pytest.mark.parametrize(
    ("old", "new", "same_world", "is_dropped"),
    [
        (torch.ones(4), KnownNames({"new": torch.zeros(4)}), True, True),
        (torch.ones(4), KnownNames({"new": torch.zeros(4)}), False, True),
        (torch.ones(4), Renaming({"new": torch.zeros(4)}), True, False),
        (torch.ones(4), Renaming({}), True, False),
        (torch.zeros(4), Renaming({"new": torch.zeros(4)}), True, False),
    ],
    ids=["dropped", "dropped in another world", "renamed", "created", "renamed with its initial value"],
)
def test_a_tensor_is_dropped_unless_the_load_fills_one_with_a_new_name(old, new, same_world, is_dropped):
    loader = Loader(same_world=same_world, same_job=False, kept=())
    loaded = Loading("x", new)
    loaded.note_reshaped(new.state_dict(), {"old": old})
    with loader.checking({}):
        loader.load(loaded, {"old": old})
    assert loader.dropping == (["x"] if is_dropped else [])


def compiled(*, in_place=False):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    if in_place:
        model.compile(backend="eager")
        return model
    return torch.compile(model, backend="eager")


@pytest.mark.slow
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_model_that_only_one_job_compiles_is_refused_in_one_line_with_a_fix_that_works(saved, is_nested):
    def state(model):
        return {"model": nn.Sequential(model) if is_nested else model}

    plain = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    cases = [(plain, compiled(), "module.compile()", compiled(in_place=True)), (compiled(), plain, "wrap", compiled())]
    for old, refused, fix, fixed in cases:
        checkpoint = saved(state(old))
        with pytest.raises(StateMismatch) as refusal:
            checkpoint_io.load(checkpoint, state(refused))
        assert refusal.value.reasons == [Mentions("torch.compile", fix)]
        checkpoint_io.load(checkpoint, state(fixed))
        equal(list(fixed.parameters()), list(old.parameters()))


def test_a_parameter_group_that_was_added_later_is_refused_with_the_fix(saved):
    old, new = (trained(torch.optim.Adam, torch.float32, 1)[1] for _ in range(2))
    old.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    with pytest.raises(StateMismatch, match="create all groups at the start"):
        checkpoint_io.load(saved({"optimizer": old}), {"optimizer": new})


def test_another_world_excuses_a_dropped_tensor_only_if_the_object_has_adapted():
    def load(state, reported):
        loader = Loader(same_world=False, same_job=True, kept=())
        with loader.checking({}):
            loader.load(Loading("x", Closures(lambda: reported, lambda _: None)), state)
        return loader.notes()

    one = torch.ones(2)
    assert load({"rank0": one, "rank1": one}, {"rank0": one})
    assert load({"shards": {"a": one, "b": one}}, {"shards": {"b": one}})
    assert load({"ranks": 2, "error": one}, {"ranks": 1, "error": None})
    with pytest.raises(MismatchReasons, match=r"x\.average.*has dropped it"):
        load({"count": one, "average": one}, {"count": one, "average": None})


def test_tensors_are_sampled_only_if_an_object_is_loaded(saved, monkeypatch):
    path = saved({"w": torch.ones(9)})
    monkeypatch.setattr(loading, "sample_of", pytest.fail)
    state = {"w": torch.zeros(9)}
    checkpoint_io.load(path, state)
    assert state["w"].equal(torch.ones(9))


def grouped_optimizer():
    first, second = ([nn.Parameter(torch.ones(2)) for _ in range(3)] for _ in range(2))
    return torch.optim.Adam([{"params": first}, {"params": second, "lr": 0.5}])


@pytest.mark.parametrize(("indices", "searched"), [([3, 4, 5], range), ([5, 3, 4], list)])
def test_torch_does_not_search_a_list_of_consecutive_indices_for_each_tensor(indices, searched):
    state = {index: {"step": torch.tensor(float(index))} for index in range(6)}
    state_dict = grouped_optimizer().state_dict() | {"state": state}
    state_dict["param_groups"][1]["params"] = indices
    optimizer = grouped_optimizer()
    parameters = optimizer.param_groups[1]["params"]
    policy = Optimizer._process_value_according_to_param_policy
    with patch.object(Optimizer, "_process_value_according_to_param_policy", wraps=policy) as spy, recorded_casts({}):
        optimizer.load_state_dict(state_dict)
    _, _, _, groups, _ = spy.call_args.args
    assert type(groups[1]["params"]) is searched
    assert optimizer.param_groups[1]["params"] is parameters
    assert [optimizer.state[each]["step"] for each in parameters] == indices
    assert state_dict["param_groups"][1]["params"] is indices

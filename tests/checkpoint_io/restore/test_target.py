"""State that is created lazily comes back as it was saved, and nothing that was saved is dropped silently."""

import collections
import gc
import itertools
import random

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.jit._script import script  # torch 2.16 has no public name for it

from perdure import checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch

from ..ranks import run_ranks
from .sample_targets import App, Bundle, Holder, build, equal, learn
from .sample_targets import saved as saved

FORMS = {
    "objects": lambda model, optimizer: {"model": model, "optimizer": optimizer},
    "nested": lambda model, optimizer: {"parts": [model, {"optimizer": optimizer}]},
    "wrapper": lambda model, optimizer: {"app": App(model, optimizer)},
    "state dicts": lambda model, optimizer: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
}


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize(("form", "writer"), [*((form, "perdure") for form in FORMS), ("objects", "torch")])
def test_a_fresh_optimizer_gets_its_moments(saved, tmp_path, form, writer):
    trained, fresh = build(steps=3), build()
    if writer == "torch":
        dcp.save(FORMS[form](*trained), checkpoint_id=tmp_path)
    state = FORMS[form](*fresh)
    checkpoint_io.load(tmp_path if writer == "torch" else saved(FORMS[form](*trained)), state, trust=True)
    if form == "state dicts":
        fresh[1].load_state_dict(state["optimizer"])
    for pair in (trained, fresh):
        learn(*pair)
    equal(fresh[0].state_dict(), trained[0].state_dict())
    equal(fresh[1].state_dict()["state"], trained[1].state_dict()["state"])


@pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants")  # from torch.load of torch 2.14
def test_sparse_tensors_keep_their_duplicates_and_are_filled_in_place(saved):
    def state_with(rows):
        def sparse():
            return torch.sparse_coo_tensor([rows], torch.arange(1.0, len(rows) + 1), (4,), check_invariants=True)

        model = nn.Module()
        model.register_buffer("edges", sparse())
        return {"model": model, "plain": sparse(), "object": Bundle(sparse()), "held": Holder({"x": sparse()})}

    fresh = state_with([0])
    own = [fresh["model"].edges, fresh["plain"]]
    checkpoint_io.load(saved(state_with([3, 1, 3])), fresh, trust=True)
    for tensor in (*own, fresh["object"].inside, fresh["held"].state["x"]):
        assert (tensor._indices().tolist(), tensor._values().tolist()) == ([[3, 1, 3]], [1, 2, 3])


@pytest.mark.parametrize(
    ("fresh", "later"),
    [
        ({"position": None}, {"position": {"file": 2, "rows": [{"at": 5}]}}),
        ({"position": {"file": 0}}, {"position": None}),
        ({"placeholder": torch.zeros(2)}, {"other": 1}),
        ({"buffer": torch.zeros(0)}, {"buffer": torch.arange(6).view(2, 3)}),
        ({"buffer": torch.zeros(2)}, {"buffer": torch.tensor([1e-60, 3], dtype=torch.float64)}),
        ({"buffer": torch.zeros(1).expand(2)}, {"buffer": torch.tensor([1.0, 2.0])}),
        ({"best": torch.zeros(1)}, {"best": 0.5}),
        ({"queue": [torch.zeros(1)] * 3}, {"queue": [torch.ones(1)]}),
        ({"queue": [torch.zeros(1)] * 2}, {"queue": [torch.ones(1), torch.full((1,), 2.0), {}]}),
        ({}, {3: {}, "3.5": {(1, 2): torch.ones(1), None: [], True: 4}}),
        ({"seen": {}}, {"seen": collections.Counter(a=2), "by": collections.defaultdict(list, b=[1])}),
    ],
)
def test_an_object_gets_back_what_it_saved(saved, fresh, later):
    holder = Holder(fresh)
    checkpoint_io.load(saved({"holder": Holder(later)}), {"holder": holder})
    assert repr(holder.state) == repr(later)


class Prefetcher:
    def __init__(self, dataset, at):
        self.dataset, self.batch, self.total = dataset, dataset[at : at + 2], torch.full((1,), float(at))

    def state_dict(self):
        return {"batch": self.batch, "total": self.total}

    def load_state_dict(self, state):
        self.batch = state["batch"]
        self.total.zero_().add_(state["total"])


def test_a_restore_does_not_write_into_what_a_fresh_state_dict_refers_to(saved):
    loader = Prefetcher(torch.arange(8), 0)
    checkpoint_io.load(saved({"loader": Prefetcher(torch.arange(8), 4)}), {"loader": loader})
    assert (loader.dataset.tolist(), loader.batch.tolist(), loader.total.item()) == ([*range(8)], [4, 5], 4)


def test_an_object_that_relies_on_being_filled_in_place_is_filled(saved):
    class Passive(Holder):
        def load_state_dict(self, state):
            pass

    holder = Passive({"w": [torch.zeros(2)]})
    checkpoint_io.load(saved({"x": Holder({"w": [torch.ones(2)]})}), {"x": holder})
    assert holder.state["w"][0].tolist() == [1, 1]


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_tracker_that_starts_with_the_models_tensors_gets_its_own(saved, wrapped):
    class Tracker:
        def __init__(self, model, best):
            self.model, self.best = model, best

        def state_dict(self):
            return {"best": self.best}

        def load_state_dict(self, state):
            self.best = state["best"]

    def state_of(model, optimizer, best):
        return {"tracker": Tracker(model, best), "model": App(model, optimizer) if wrapped else model}

    trained, best, fresh = build(steps=3), build(steps=1)[0].state_dict(), build()
    state = state_of(*fresh, fresh[0].state_dict())
    checkpoint_io.load(saved(state_of(*trained, best)), state)
    equal(state["tracker"].best, best)
    equal(fresh[0].state_dict(), trained[0].state_dict())


def test_generators_arrays_and_lists_that_the_trainer_holds_are_updated(saved):
    def state_of(seed):
        made = [random.Random(seed), np.random.default_rng(seed), np.random.RandomState(seed), np.full(2, seed)]
        return dict(enumerate([*made, [seed] * seed, collections.deque([seed]), {seed}]))

    wanted, held = state_of(3), state_of(1)
    checkpoint_io.load(saved(wanted), dict(held))
    assert [held[number].random() for number in range(3)] == [wanted[number].random() for number in range(3)]
    assert repr([*held.values()][3:]) == repr([*wanted.values()][3:])
    state = dict.fromkeys("ab", [])  # noqa: RUF024
    checkpoint_io.load(saved({"a": [1], "b": [2]}), state)
    assert state == {"a": [1], "b": [2]}


def test_generators_inside_lists_and_tuples_are_updated(saved):
    wanted, held = np.random.default_rng(3), np.random.default_rng(1)
    checkpoint_io.load(saved({"x": [(wanted, 1)]}), {"x": [(held, 0)]})
    assert held.random() == wanted.random()


def test_a_tensor_that_a_fresh_tuple_repeats_gets_each_saved_value(saved):
    zeros = torch.zeros(1)
    state = {"hidden": (zeros, zeros), "recent": collections.deque([torch.zeros(1)] * 3)}
    later = {"hidden": (zeros + 1, zeros + 2), "recent": collections.deque(zeros + n for n in range(3))}
    checkpoint_io.load(saved(later), state)
    assert repr(state) == repr(later)


def test_an_object_that_separates_its_tied_tensors_when_it_loads_is_left_alone(saved):
    class Best:
        def __init__(self, current, best):
            self.current, self.best = current, best

        def state_dict(self):
            return {"current": self.current, "best": self.best}

        def load_state_dict(self, state):
            self.current.copy_(state["current"])
            self.best = state["best"]

    fresh = Best(*[torch.zeros(1)] * 2)
    checkpoint_io.load(saved({"x": Best(torch.ones(1), torch.full((1,), 7.0))}), {"x": fresh})
    assert (fresh.current.item(), fresh.best.item()) == (1, 7)


@pytest.mark.filterwarnings("ignore")
def test_a_scripted_model_is_restored(saved):
    trained, fresh = (script(nn.Sequential(nn.Linear(2, 2))) for _ in range(2))
    checkpoint_io.load(saved({"model": trained}), {"model": fresh})
    equal(fresh.state_dict(), trained.state_dict())


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_empty_mappings_stay_if_the_checkpoint_does_not_record_them(tmp_path):
    def state_of(number):
        return {"callbacks": {"a": {}}, "stages": [{"n": number}, {}]}

    holder = Holder(state_of(0))
    dcp.save({"x": Holder(state_of(3))}, checkpoint_id=tmp_path)
    checkpoint_io.load(tmp_path, {"x": holder}, trust=True)
    assert holder.state == state_of(3)


def test_tied_tensors_stay_tied_when_they_are_created(saved):
    tensor, holder = torch.ones(3), Holder({})
    checkpoint_io.load(saved({"x": Holder({"a": tensor, "b": tensor, "c": tensor.clone()})}), {"x": holder})
    assert holder.state["a"] is holder.state["b"] is not holder.state["c"]


def test_tensors_that_are_tied_only_in_the_state_must_be_equal_in_the_checkpoint(saved):
    tensor = torch.zeros(3)
    checkpoint_io.load(saved({"a": torch.ones(3), "b": torch.ones(3)}), {"a": tensor, "b": tensor})
    assert tensor.tolist() == [1, 1, 1]
    with pytest.raises(StateMismatch, match="'a' and 'b' share memory"):
        checkpoint_io.load(saved({"a": torch.ones(3), "b": torch.zeros(3)}), {"a": tensor, "b": tensor})


def test_a_lazy_module_is_initialized_by_the_restore(saved):
    trained, fresh = nn.LazyLinear(2), nn.LazyLinear(2)
    with pytest.raises(TypeError, match="run a forward pass"):
        saved({"model": trained})
    trained(torch.ones(1, 3))
    checkpoint_io.load(saved({"model": trained}), {"model": fresh})
    equal(fresh.state_dict(), trained.state_dict())


@pytest.mark.parametrize(
    ("form", "change"),
    [*itertools.product(["objects", "state dicts", "wrapper"], [{"layers": 1}, {"layers": 3}, {"width": 5}])],
    ids=str,
)
def test_another_model_is_refused_before_anything_is_changed(saved, form, change):
    model, optimizer = build(**change)
    with pytest.raises(StateMismatch):
        checkpoint_io.load(saved(FORMS[form](*build(steps=1))), FORMS[form](model, optimizer))
    equal(model.state_dict(), build(**change)[0].state_dict())
    assert not optimizer.state


def test_saved_entries_inside_a_restored_part_are_added_or_refused(saved):
    path = saved({"model": {"a": torch.ones(1), "b": torch.ones(1)}, "metrics": {"loss": 1.0, "best": 0.5}})
    with pytest.raises(StateMismatch, match=r"'model\.b' is in the checkpoint but not in the state"):
        checkpoint_io.load(path, {"model": {"a": torch.zeros(1)}})
    state = {"metrics": {"loss": 0.0}}
    checkpoint_io.load(path, state)
    assert state == {"metrics": {"loss": 1.0, "best": 0.5}}, "and top-level parts may be left out"
    state = {"model": {"a": torch.zeros(1)}}
    checkpoint_io.load(state, checkpoint_id=path, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
    equal(state, {"model": {"a": torch.ones(1)}})
    state = {"model.a": torch.zeros(1)}
    checkpoint_io.load(path, state)
    equal(state, {"model.a": torch.ones(1)})


def test_an_object_that_rejects_its_saved_state_is_a_mismatch(saved):
    with pytest.raises(StateMismatch, match="'optimizer' rejects the state that it saved"):
        checkpoint_io.load(saved({"optimizer": build(steps=1)[1]}), {"optimizer": build(layers=1)[1]})


@pytest.mark.parametrize(
    "hide",
    [
        lambda model: (model, 1),
        lambda model: [1, (2, Bundle(model))],
        lambda model: collections.deque([model]),
        lambda model: {model.weight: {"step": 1}},
    ],
)
def test_an_object_that_hides_tensors_is_refused_at_the_first_save(saved, hide):
    with pytest.raises(TypeError, match="'thing"):
        saved({"thing": hide(nn.Linear(2, 2))})


def test_tensors_in_tuples_and_generators_are_filled_in_place(saved):
    def state_of(seed):
        torch.manual_seed(seed)
        model, generator = nn.Linear(2, 2), torch.Generator().manual_seed(seed)
        return model, generator, {"pair": (model.weight, {"b": model.bias}, seed), "generator": generator}

    model, generator, state = state_of(1)
    fresh_model, fresh_generator, fresh = state_of(2)
    path = saved(state)
    checkpoint_io.load(path, fresh)
    equal(fresh_model.state_dict(), model.state_dict())
    equal(fresh_generator.get_state(), generator.get_state())
    assert fresh["pair"][0] is fresh_model.weight
    assert fresh["pair"][2] == 1
    with pytest.raises(StateMismatch, match="'pair' contains tensors that do not fit"):
        checkpoint_io.load(path, {"pair": (torch.zeros(3),)})


SHARDED = """
import sys, torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from perdure import checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch

dist.init_process_group("gloo")
rank, world, root = dist.get_rank(), dist.get_world_size(), sys.argv[1]

class Wrapper:
    def __init__(self, optimizer):
        self.optimizer = optimizer
    def state_dict(self):
        return self.optimizer.state_dict()
    def load_state_dict(self, state):
        self.optimizer.load_state_dict(state)

def train(steps, model=None, optimizer=None):
    if model is None:
        torch.manual_seed(0)
        model = fully_shard(torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Linear(5, 1)))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(2, 4)).square().sum().backward()
        optimizer.step()
    return model, optimizer

def whole(model):
    return [each.full_tensor() for each in model.parameters()]

def expert(value):  # the same name on two meshes that hold different data
    return DTensor.from_local(torch.full((2, 2), value), mesh, [Shard(0)])

def stage(layers, value):  # pipeline stages have different names
    return {"model": {f"layer{n}": torch.full((2, 2), value * n) for n in layers}}

mesh = init_device_mesh("cpu", (2, world // 2), mesh_dim_names=("ep", "tp"))["tp"]
if world == 4:
    model, optimizer = train(2)
    checkpoint_io.save({"model": model, "optimizer": optimizer}, checkpoint_id=root + "/fsdp")
    checkpoint_io.save({"w": expert(float(rank // 2))}, checkpoint_id=root + "/experts")
    checkpoint_io.save(stage([2 * rank, 2 * rank + 1], 1.0), checkpoint_id=root + "/stages")
    checkpoint_io.load(root + "/experts", state := {"w": expert(-1.0)})
    assert state["w"].to_local().unique().tolist() == [rank // 2]
else:
    try:
        checkpoint_io.load(root + "/experts", {"w": DTensor.from_local(torch.zeros(4, 2), mesh, [Shard(0)])})
    except StateMismatch as error:
        assert "had different data under the same name" in str(error)
    else:
        raise AssertionError("experts of different groups were mixed")
    layers = range(4 * rank, 4 * rank + 4)
    checkpoint_io.load(root + "/stages", state := stage(layers, -1.0))
    torch.testing.assert_close(state, stage(layers, 1.0))
wanted = whole(train(3)[0])
for wrap in (lambda optimizer: optimizer, Wrapper):
    model, optimizer = train(0)
    checkpoint_io.load(root + "/fsdp", {"model": model, "optimizer": wrap(optimizer)})
    torch.testing.assert_close(whole(train(1, model, optimizer)[0]), wanted, rtol=0, atol=0 if world == 4 else 1e-6)
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_sharded_state_in_the_same_world_and_in_a_smaller_one(tmp_path):
    for world_size in (4, 2):
        for ended in run_ranks(world_size, SHARDED, str(tmp_path)):
            assert ended.code == 0, ended.stderr


def test_a_module_is_not_copied_onto_itself_and_torch_reads_no_built_in_value(saved, monkeypatch):
    trained, fresh = nn.Linear(2, 2), nn.Linear(2, 2)
    path = saved({"model": trained, "value": (1, b"\xff")})
    version = fresh.weight._version
    monkeypatch.setattr(nn.Parameter, "copy_", lambda *_: pytest.fail("copied"))
    monkeypatch.delattr(torch, "load")
    checkpoint_io.load(path, state := {"model": fresh, "value": None})
    equal(fresh.state_dict(), trained.state_dict())
    assert state["value"] == (1, b"\xff")
    assert fresh.weight._version > version


def test_a_module_whose_weight_an_earlier_entry_replaces_is_loaded(saved):
    class Replacing(Holder):
        def load_state_dict(self, state):
            fresh.weight = nn.Parameter(torch.zeros(2, 2))

    trained, fresh = nn.Linear(2, 2), nn.Linear(2, 2)
    checkpoint_io.load(saved({"first": {"a": 1}, "model": trained}), {"first": Replacing({"a": 1}), "model": fresh})
    equal(fresh.state_dict(), trained.state_dict())


def test_garbage_is_collected_only_while_the_scripts_own_object_is_loaded(saved):
    collects = []
    state = {"reader": Holder({"a": 1}), "model": nn.Linear(2, 2)}
    state["reader"].load_state_dict = lambda _: collects.append(gc.isenabled())
    state["model"].register_load_state_dict_post_hook(lambda *_: collects.append(gc.isenabled()))
    checkpoint_io.load(saved(state), state)
    assert [*collects, gc.isenabled()] == [True, False, True]


def test_the_optimizer_of_a_lazy_module_is_restored(saved):
    models = nn.LazyLinear(2), nn.LazyLinear(2)
    trained, fresh = ({"model": each, "optimizer": torch.optim.AdamW(each.parameters())} for each in models)
    trained["model"](torch.ones(1, 3)).sum().backward()
    trained["optimizer"].step()
    checkpoint_io.load(saved(trained), fresh)
    for name, each in trained.items():
        equal(fresh[name].state_dict(), each.state_dict())

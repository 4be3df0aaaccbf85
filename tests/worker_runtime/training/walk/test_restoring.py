"""A resume equals a pause: trainers whose state dicts leave something out continue exactly, or are refused."""

import re
import shutil
import time
from contextlib import nullcontext
from functools import partial, reduce
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils.data import DataLoader, Subset

import perdure
from perdure import checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch, Untrusted
from perdure.checkpoint_io.state.objects.graph import Graph
from perdure.checkpoint_io.state.statefuls import unwrapped
from perdure.checkpoint_io.state.values import dump
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots, rewound
from perdure.worker_runtime.training.walk.decoding import Decoder
from perdure.worker_runtime.training.walk.record import Tag

from ....checkpoint_io.restore.sample_targets import equal, saved  # noqa: F401
from .fixtures import log as log
from .fixtures import strict as strict
from .trainers import CHANGE, EXACT, ITERATORS, REFUSED, OpenShard, Shift, changing, loading, mixing, plain

# ruff: noqa: F811

LAST = 8


def run(trainer, save, stops, *, is_rescued=False):
    """Train to the last step, with a new set-up after each of `stops`. Return the final weights."""
    path = None
    for first, last in zip([0, *stops], [*stops, LAST], strict=True):
        entries, train = trainer(first)
        state, snapshots = perdure.exact_state(**entries), Snapshots()
        changes = state["perdure"]["changes"]
        if path is not None:
            checkpoint_io.load(path, state)
        for step in range(first + 1, last + 1):
            train(step)
            if step == first + 1:
                changes.confirm()
                changes.state_dict()  # as the check after a job's first step does
            if is_rescued:
                snapshots.forget_modules()
                snapshot = snapshots.take(state)
        if is_rescued:
            state = rewound(snapshot.tree(), snapshot)
        if last != LAST:
            path = save(state)
    model = entries["model"]
    return dict(model) if isinstance(model, dict) else model.state_dict()


@pytest.mark.parametrize("name", EXACT)
def test_two_resumes_are_exact(saved, log, strict, name):
    calm = run(EXACT[name], saved, [])
    equal(run(EXACT[name], saved, [CHANGE + 1, CHANGE + 3]), calm)
    equal(run(EXACT[name], saved, [1, CHANGE], is_rescued=True), calm)


@pytest.mark.parametrize("reason", REFUSED)
def test_a_change_that_cannot_come_back_is_reported_by_the_save_and_refused(saved, log, strict, reason):
    with pytest.raises(StateMismatch, match=f"{reason}.*repeat the change.*inexact_data=allow"):
        run(REFUSED[reason], saved, [CHANGE + 1])
    assert re.search(f"{reason}.*will be refused", log())


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("name", ITERATORS)
def test_the_position_of_an_iterator_is_refused(saved, log, strict, name, is_lazy):
    with pytest.raises(StateMismatch, match=r"model\.1\.items is an iterator.*a counter in an attribute"):
        run(mixing(ITERATORS[name], is_lazy=is_lazy), saved, [CHANGE])
    assert re.search(r"model\.1\.items is an iterator.*will be refused", log())


@pytest.mark.parametrize("name", ITERATORS)
def test_an_iterator_that_training_does_not_advance_is_no_change(saved, log, name):
    def trainer(resumed):
        entries, train = plain()()
        entries["model"].items = ITERATORS[name]()
        return entries, train

    run(trainer, saved, [CHANGE])
    assert log() == ""


@pytest.mark.parametrize("name", ITERATORS)
def test_a_lost_position_is_only_named_by_default(saved, log, name):
    run(mixing(ITERATORS[name], is_lazy=False), saved, [CHANGE])
    assert re.search(r"restore may not be exact: model\.1\.items", log())
    assert "refused" not in log()


@pytest.mark.parametrize(
    "register", [lambda layer: layer.register_forward_hook, lambda layer: layer.weight.register_hook]
)
def test_a_hook_is_not_restored_by_another_of_the_same_name(saved, log, strict, register):
    def scaling(factor):
        return lambda *values: factor * values[-1]

    old, new = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    handle = register(old)(scaling(1))
    register(new)(scaling(1))
    state = perdure.exact_state(model=old)
    handle.remove()
    register(old)(scaling(2))
    checkpoint_io.load(saved(state), perdure.exact_state(model=new))
    assert re.search("restore may not be exact: .*other hooks", log())


class Unsized(list):
    def __len__(self):
        raise TypeError("the length is unknown")


class Forwarding:
    __slots__ = ("target",)

    def __getattr__(self, name):
        raise KeyError(name)


UNREADABLE = {
    "no length": Unsized,
    "a proxy": Forwarding,
    "a deep tuple": lambda: reduce(lambda tail, item: (item, tail), range(3000)),
    "a huge number": lambda: 10**400,
}


@pytest.mark.parametrize("is_built", [True, False])
@pytest.mark.parametrize("name", UNREADABLE)
def test_an_object_that_cannot_be_examined_ends_no_job(saved, log, name, is_built):
    def trainer(resumed):
        entries, train = changing(lambda model, _: setattr(model, "odd", UNREADABLE[name]()))()
        if is_built:
            entries["model"].odd = UNREADABLE[name]()
        return entries, train

    equal(run(trainer, saved, [CHANGE - 1]), run(plain(), saved, []))
    entries, train = trainer(0)
    state = perdure.exact_state(**entries)
    train(CHANGE)
    assert saved(state).exists()


def test_a_switch_that_seemed_to_belong_to_a_cache_is_refused(saved, log, strict):
    trainer = loading(lambda data: setattr(data, "scale", 2), OpenShard, shuffle=False)
    with pytest.raises(StateMismatch, match=r"dataset\.scale was set to 2 together with"):
        run(trainer, saved, [CHANGE + 1])


QUIET = (
    "a scheduler inside another",
    "an inner optimizer",
    "pruning",
    "parametrizations",
    "spectral_norm",
    "GradScaler",
)


@pytest.mark.parametrize("name", [*QUIET, "activation checkpointing", "AveragedModel", "a stream"])
def test_nothing_is_reported_about_what_comes_back(saved, log, name):
    run(EXACT[name], saved, [CHANGE + 1])
    assert log() == ""


def test_a_cache_is_named_but_neither_saved_nor_refused(saved, log, strict):
    entries, train = EXACT["a dataset"]()
    state = perdure.exact_state(**entries)
    for step in (1, 2):
        train(step)
    assert state["perdure"]["changes"].state_dict()["tensors"] == {}
    run(EXACT["a dataset"], saved, [CHANGE + 1])
    assert re.search(r"restore may not be exact: .*dataset.cache has other contents", log())


def test_weights_that_a_state_dict_holds_are_not_saved_again():
    entries, train = EXACT["an incomplete state dict"]()
    state = perdure.exact_state(app=entries["app"])
    train(1)
    assert {name.split(".")[1] for name in unwrapped(state)["perdure"]["changes"]["tensors"]} == {"teacher"}


def test_a_seed_from_the_clock_is_restored_and_an_option_is_not(saved):
    def state_of(number):
        model = torch.nn.Linear(1, 1)
        model.drawn, model.option = time.time_ns() + number, number
        return perdure.exact_state(model=model)

    old, new = state_of(1), state_of(2)
    checkpoint_io.load(saved(old), new)
    assert (new["model"].drawn, new["model"].option) == (old["model"].drawn, 2)


@pytest.mark.parametrize("updates_state", [False, True])
def test_a_tensor_that_was_passed_by_name_and_rebound_is_refused(saved, log, strict, updates_state):
    batch = torch.zeros(2)
    state = perdure.exact_state(batch=batch)
    batch = torch.ones(2)
    if updates_state:
        state["batch"] = batch
    path = saved(state)
    with nullcontext() if updates_state else pytest.raises(StateMismatch, match=r"variable batch.*keep it in a dict"):
        checkpoint_io.load(path, perdure.exact_state(batch=torch.zeros(2)))


def test_a_list_of_numbers_that_was_rebound_is_only_named(saved, log, strict):
    losses = []
    state = perdure.exact_state(losses=losses)
    losses = [0.5]
    checkpoint_io.load(saved(state), perdure.exact_state(losses=[]))
    assert re.search("restore may not be exact: .*variable losses", log())


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_other_readers_need_no_class_of_the_record(saved, tmp_path):
    entries, train = EXACT["attributes of a layer"]()
    state = perdure.exact_state(**entries)
    train(CHANGE)
    entries["model"].shift = Shift(1)
    path = saved(state)
    dcp_to_torch_save(path, tmp_path / "whole.pt")
    equal(dict(torch.load(tmp_path / "whole.pt")["model"]), dict(entries["model"].state_dict()))
    copy = shutil.copytree(path, tmp_path / "without-the-key" / "copy")
    assert "model" in checkpoint_io.read_back(copy)
    with pytest.raises(Untrusted, match="Shift"):
        checkpoint_io.load(copy, perdure.exact_state(**EXACT["attributes of a layer"]()[0]))


@pytest.mark.slow
@pytest.mark.release
def test_compiled_code_profilers_and_the_hooks_of_transformers_belong_to_the_process(log, tmp_path):
    from torch.utils.tensorboard import SummaryWriter
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    model, tokens = LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes)), torch.ones(1, 4, dtype=torch.long)
    state = perdure.exact_state(model=model)
    model.lm_head.compile(backend="eager")
    with SummaryWriter(tmp_path) as model.writer, torch.profiler.profile() as model.profiler:
        model(tokens, labels=tokens, output_hidden_states=True).loss.backward()
        _, changes, _, losses, _ = state["perdure"]["changes"].state_dict()["record"]
    assert (changes, losses, log()) == ([], [], "")


def test_a_record_that_would_call_a_function_is_not_data():
    state = perdure.exact_state(model=(model := torch.nn.Linear(1, 1)))
    model.forward = partial(model.train, mode=True)
    assert dump(state["perdure"]["changes"].state_dict()["record"])[1] == {"functools.partial"}


def test_a_new_tensor_goes_to_the_device_of_the_set_up():
    weight = torch.zeros(1)
    graph = Graph()
    graph.add({"weight": weight})
    graph.node_of(weight).value = SimpleNamespace(device=torch.device("cuda", 3))
    assert Decoder(graph, [], bool).decoded([Tag.DEVICE, "cuda"]) == torch.device("cuda", 3)


def test_a_share_of_the_data_of_another_size_is_not_overwritten(saved, log):
    def state_of(ranks):
        share = Subset(range(12), list(range(0, 12, ranks)))
        share.weights = np.ones(len(share))
        return share, perdure.exact_state(loader=perdure.ResumableLoader(DataLoader(share, sampler=[0])))

    (old, state), (new, fresh) = state_of(2), state_of(3)
    old.indices.reverse()
    old.weights = old.weights * 2
    checkpoint_io.load(saved(state), fresh)
    assert (new.indices, len(new.weights)) == ([0, 3, 6, 9], 4)
    assert "not restored, because the script now builds others" in log()

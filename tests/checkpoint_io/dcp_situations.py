"""Four ranks save and load a series of states with both perdure and torch.distributed.checkpoint.

test_drop_in_situations.py runs `python dcp_situations.py FOLDER` once per rank. Each situation's state is saved by both
libraries, and each checkpoint is loaded by both into a state with other values. The result must match bit for bit. The
script prints one line of JSON with each situation's error, or "".
"""

import copy
import io
import json
import sys
import traceback
import warnings
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import torch
    import torch.distributed as dist
    from torch.distributed import checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.checkpoint.stateful import Stateful
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    from perdure import checkpoint_io
    from perdure.checkpoint_io import load, save
    from perdure.checkpoint_io.api import drop_in

WORLD = 4
SITUATIONS: dict[str, Callable[[float], Any]] = {}
"""For each situation, a function that builds a state or a stateful object from a seed."""


def situation(make: Callable[[float], Any]) -> Callable[[float], Any]:
    SITUATIONS[make.__name__] = make
    return make


def numbers(value: float, *shape: int) -> torch.Tensor:
    count = int(torch.Size(shape).numel())
    return (torch.arange(count, dtype=torch.float32) * 0.37 + value).reshape(shape)


class Model(torch.nn.Module):
    def __init__(self, value: float) -> None:
        super().__init__()
        self.up = torch.nn.Linear(8, 16)
        self.down = torch.nn.Linear(16, 8)
        self.norm = torch.nn.LayerNorm(8)
        self.register_buffer("seen", torch.tensor(int(value)))
        with torch.no_grad():
            for number, parameter in enumerate(self.parameters()):
                parameter.copy_(numbers(value + number, *parameter.shape) / 100)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.norm(self.down(torch.relu(self.up(x))))


def stepped(model: torch.nn.Module, optimizer: torch.optim.Optimizer, value: float) -> torch.optim.Optimizer:
    """Take one step, because an optimizer has no state before that."""
    model(numbers(value, 4, 8) / 10).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    return optimizer


class App(Stateful):
    """The recipe of torch's tutorials."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.model, self.optimizer = model, optimizer

    def state_dict(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optim": optimizer}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        set_state_dict(
            self.model, self.optimizer, model_state_dict=state_dict["model"], optim_state_dict=state_dict["optim"]
        )


@situation
def nested_dicts_lists_and_tuples(value: float) -> Any:
    return {
        "deep": {"er": {"x": numbers(value, 3), "n": int(value)}, "empty": {}},
        "list": [numbers(value, 2), {"y": numbers(value, 5)}, [numbers(value, 1), "text"]],
        "numbers": [int(value), 2.5, None],
        "pair": (int(value), "b"),
        "nothing": [],
    }


@situation
def values_of_other_kinds(value: float) -> Any:
    return {
        "bytes": io.BytesIO(bytes([int(value)]) * 100),
        "text": f"v{value}",
        "plain": {"flag": value > 1},
        "complex": complex(value, 2),
        "scalar": torch.tensor(value),
        "empty": torch.empty(0, 4),
    }


@situation
def every_dtype(value: float) -> Any:
    kinds = (torch.float64, torch.float16, torch.bfloat16, torch.int8, torch.uint8, torch.int16, torch.int64)
    state = {str(kind): numbers(value, 6).to(kind) for kind in (*kinds, torch.complex64, torch.float8_e4m3fn)}
    return {**state, "bool": numbers(value, 6) > 2, "strided": numbers(value, 6, 4).t()[1:3]}


@situation
def keys_in_another_order_on_each_rank(value: float) -> Any:
    state = {name: numbers(value + at, 64) for at, name in enumerate("abcdefg")}
    turn = dist.get_rank()
    return OrderedDict([*list(state.items())[turn:], *list(state.items())[:turn]])


@situation
def fsdp2_with_adam(value: float) -> Any:
    model = Model(value)
    mesh = init_device_mesh("cpu", (WORLD,))
    fully_shard(model.up, mesh=mesh)
    fully_shard(model, mesh=mesh)
    return {"app": App(model, stepped(model, torch.optim.AdamW(model.parameters(), lr=value), value))}


@situation
def fsdp2_with_an_optimizer_without_state(value: float) -> Any:
    model = Model(value)
    fully_shard(model, mesh=init_device_mesh("cpu", (WORLD,)))
    return {"app": App(model, torch.optim.SGD(model.parameters(), lr=value))}


@situation
def hybrid_sharding(value: float) -> Any:
    model = Model(value)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh)
    return {"app": App(model, stepped(model, torch.optim.AdamW(model.parameters(), lr=value), value))}


@situation
def tensor_parallel_and_fsdp2(value: float) -> Any:
    model = Model(value)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    parallelize_module(model, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    fully_shard(model, mesh=mesh["dp"])
    return {"app": App(model, torch.optim.SGD(model.parameters(), lr=value, momentum=0.9))}


@situation
def several_optimizers_and_groups(value: float) -> Any:
    model = Model(value)
    groups: list[dict[str, Any]] = [
        {"params": list(model.up.parameters()), "lr": value, "betas": (0.8, 0.9)},
        {"params": list(model.down.parameters()), "lr": 2 * value, "weight_decay": 0.1},
    ]
    first = stepped(model, torch.optim.AdamW(groups), value)
    second = stepped(model, torch.optim.Adagrad(model.norm.parameters(), lr=value), value)
    schedule = torch.optim.lr_scheduler.LinearLR(second, total_iters=int(value) + 1)
    return {"model": model, "first": first, "second": second, "schedule": schedule}


@situation
def dtensors_of_uneven_parts(value: float) -> Any:
    mesh = init_device_mesh("cpu", (WORLD,))
    return {
        "uneven": distribute_tensor(numbers(value, 7, 3), mesh, [Shard(0)]),
        "columns": distribute_tensor(numbers(value, 3, 6), mesh, [Shard(1)]),
        "fewer": distribute_tensor(numbers(value, 2, 2), mesh, [Shard(0)]),
        "whole": distribute_tensor(numbers(value, 2, 2), mesh, [Replicate()]),
        "both": distribute_tensor(numbers(value, 8, 6), init_device_mesh("cpu", (2, 2)), [Shard(0), Shard(1)]),
    }


def plain(state: Any) -> Any:
    """Return the state as torch's planner sees it: objects replaced by state dicts, DTensors by local shards."""
    if isinstance(state, DTensor):
        return state.to_local().detach().clone()
    if isinstance(state, torch.Tensor):
        return state.detach().clone()
    if isinstance(state, io.BytesIO):
        return state.getvalue()
    if isinstance(state, (torch.nn.Module, torch.optim.Optimizer, Stateful)) or hasattr(state, "load_state_dict"):
        return plain(state.state_dict())
    if isinstance(state, dict):
        return {key: plain(value) for key, value in state.items()}
    if isinstance(state, (list, tuple)):
        return type(state)(plain(value) for value in state)
    return copy.deepcopy(state)


def difference(found: Any, wanted: Any, place: str = "") -> str:
    """Describe the first difference between two states, or return ""."""
    if type(found) is not type(wanted):
        return f"{place}: {type(found).__name__} instead of {type(wanted).__name__}"
    if isinstance(wanted, torch.Tensor):
        same = found.dtype == wanted.dtype and found.shape == wanted.shape
        same = same and torch.equal(found.contiguous().flatten().view(torch.uint8), bits(wanted))
        return "" if same else f"{place}: {found} instead of {wanted}"
    if isinstance(wanted, dict):
        if found.keys() != wanted.keys():
            return f"{place}: {sorted(map(str, found.keys() ^ wanted.keys()))} on one side only"
        return next((said for key in wanted if (said := difference(found[key], wanted[key], f"{place}.{key}"))), "")
    if isinstance(wanted, (list, tuple)):
        if len(found) != len(wanted):
            return f"{place}: {len(found)} entries instead of {len(wanted)}"
        pairs = enumerate(zip(found, wanted, strict=True))
        return next((said for at, (a, b) in pairs if (said := difference(a, b, f"{place}.{at}"))), "")
    return "" if found == wanted else f"{place}: {found!r} instead of {wanted!r}"


def bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().flatten().view(torch.uint8)


def places(item: Any) -> list[tuple[int, ...]]:
    """Return the chunk offsets. torch also lists empty chunks."""
    return sorted(tuple(each.offsets) for each in item.chunks if 0 not in each.sizes)


def metadata_of(folder: Path) -> tuple[Any, Any]:
    found = dcp.FileSystemReader(folder).read_metadata()
    items = {
        name: (
            item.properties.dtype,
            item.size,
            sorted(tuple(each.offsets) for each in item.chunks if 0 not in each.sizes),
        )
        if hasattr(item, "chunks")
        else "bytes"
        for name, item in found.state_dict_metadata.items()
    }
    return items, found.planner_data


def try_out(make: Callable[[float], Any], folder: Path) -> str:
    state = make(1.0)
    wanted = plain(state)
    saved = save(state, checkpoint_id=folder / "ours")
    assert type(saved) is dcp.Metadata
    for each in (*(state.values() if isinstance(state, dict) else ()),):  # a BytesIO keeps its read position
        if isinstance(each, io.BytesIO):
            each.seek(0)
    dcp.save(state, checkpoint_id=folder / "torchs")
    dist.barrier()
    if metadata_of(folder / "ours") != metadata_of(folder / "torchs"):
        return f"metadata: {metadata_of(folder / 'ours')} instead of {metadata_of(folder / 'torchs')}"
    readers = {
        "ours by torch": lambda found: dcp.load(found, checkpoint_id=folder / "ours"),
        "ours by perdure": lambda found: load(found, checkpoint_id=folder / "ours", trust=True),
        "torch's by perdure": lambda found: load(found, checkpoint_id=folder / "torchs", trust=True),
    }
    for name, read in readers.items():
        found = make(3.0)
        if not difference(plain(found), wanted):
            return "the state to load into is that which was saved: nothing would be seen"
        read(found)
        if said := difference(plain(found), wanted):
            return f"{name}{said}"
        dist.barrier()
    return ""


def refused(call: Callable[[], object], kind: type[Exception], text: str) -> None:
    try:
        call()
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"not refused: {text}")


class Odd(Stateful):
    def state_dict(self) -> dict[str, Any]:
        if dist.get_rank() == 2:
            raise RuntimeError("rank 2 has no state")
        return {"x": torch.ones(3)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        raise AssertionError("nothing was saved")


def sharded(value: float, ranks: Any = None) -> dict[str, Any]:
    mesh = ranks or init_device_mesh("cpu", (WORLD,))
    return {"t": distribute_tensor(numbers(value, 6, 3), mesh, [Shard(0)]), "n": [{"s": int(value)}]}


def loaded(where: Path, state: dict[str, Any], wanted: dict[str, Any], **options: Any) -> None:
    load(state, checkpoint_id=where, **options)
    if said := difference(plain(state), plain(wanted)):
        raise AssertionError(said)


def groups_that_save_in_turns(folder: Path) -> None:
    """A subgroup saves while two checkpoints of the whole world are pending."""
    pair = dist.new_group([1, 3])
    of_all = sharded(5)
    under_way = [checkpoint_io.async_save(sharded(n), checkpoint_id=folder / f"all-{n}") for n in (1, 2)]
    if dist.get_rank() in (1, 3):
        mine = dist.device_mesh.DeviceMesh.from_group(pair, "cpu")
        save(sharded(5, mine), checkpoint_id=folder / "pair", process_group=pair)
        loaded(folder / "pair", sharded(0, mine), sharded(5, mine), process_group=pair)
        refused(lambda: save(of_all, checkpoint_id=folder / "x", process_group=pair), Exception, "'t' is sharded")
    else:
        refused(
            lambda: save({}, checkpoint_id=folder / "x", process_group=pair), ValueError, "not a member of the group"
        )
    assert all(type(future.result(60)) is dcp.Metadata for future in under_way)
    save(sharded(3), checkpoint_id=folder / "all-3")
    for n in (1, 2, 3):
        loaded(folder / f"all-{n}", sharded(0), sharded(n))
    loaded(folder / "pair", sharded(0), sharded(5))  # with more ranks and another sharding

    # One process saves alone, and then each process saves alone at the same time.
    alone = folder / f"alone-{dist.get_rank()}"
    mine = torch.tensor(dist.get_rank())
    save({"r": mine}, checkpoint_id=alone, no_dist=True)
    loaded(alone, {"r": torch.tensor(-1)}, {"r": mine}, no_dist=True)
    refused(lambda: save(of_all, checkpoint_id=alone, no_dist=True), ValueError, "'t' is sharded")
    refused(
        lambda: save({}, checkpoint_id=alone, no_dist=True, process_group=pair),
        ValueError,
        "process_group cannot be combined with",
    )
    dist.barrier()
    expected = [*(f"all-{n}" for n in (1, 2, 3)), *(f"alone-{n}" for n in range(WORLD)), "pair"]
    assert sorted(each.name for each in folder.iterdir()) == expected


def less_and_more_than_was_saved(folder: Path) -> None:
    saved = folder / "saved"
    save(sharded(3), checkpoint_id=saved)
    loaded(saved, {"n": [{"s": 0}]}, {"n": [{"s": 3}]})
    more = {**sharded(0), "new": torch.ones(2)}
    refused(lambda: load(more, checkpoint_id=saved), Exception, "'new' is in the state, and was not saved")
    partly = dcp.DefaultLoadPlanner(allow_partial_load=True)
    loaded(saved, more, {**sharded(3), "new": torch.ones(2)}, planner=partly)
    loaded(saved, sharded(0), sharded(3), storage_reader=dcp.FileSystemReader(saved))


class Planner(dcp.DefaultSavePlanner):
    pass


def what_has_no_meaning_here(folder: Path) -> None:
    """Unsupported arguments are refused by name, before anything is written."""
    refused(lambda: save({}, checkpoint_id=folder / "x", planner=Planner()), TypeError, "planner=Planner")
    refused(lambda: save({}, storage_writer=object()), TypeError, "storage_writer=object")
    refused(lambda: save({}), ValueError, "no checkpoint directory was given")
    refused(lambda: load({}, storage_reader=object()), TypeError, "storage_reader=object")
    flat = dcp.DefaultSavePlanner(flatten_state_dict=False)
    refused(lambda: save({}, checkpoint_id=folder / "x", planner=flat), ValueError, "flatten_state_dict=False")
    refused(lambda: checkpoint_io.async_save({}, checkpoint_id=folder / "x", async_stager=1), TypeError, "async_stager")
    dist.barrier()
    assert list(folder.iterdir()) == []


def an_object_that_fails_on_one_rank(folder: Path) -> None:
    """The checkpoint fails promptly on all ranks and leaves no files, and the next one succeeds."""
    save(sharded(1), checkpoint_id=folder / "same")
    wanted = "rank 2 has no state" if dist.get_rank() == 2 else "rank 2: failed: RuntimeError: rank 2 has no state"
    refused(lambda: save({"odd": Odd()}, checkpoint_id=folder / "odd"), Exception, wanted)
    dist.barrier()
    assert [each.name for each in folder.iterdir()] == ["same"]
    dist.barrier()
    save(sharded(4), checkpoint_id=folder / "same")
    loaded(folder / "same", sharded(0), sharded(4))


OTHERS = (
    groups_that_save_in_turns,
    less_and_more_than_was_saved,
    what_has_no_meaning_here,
    an_object_that_fails_on_one_rank,
)
"""Compared with what was saved, not with torch."""


def main(folder: Path) -> None:
    dist.init_process_group("gloo")
    found: dict[str, str] = {}
    calls = {name: partial(try_out, make) for name, make in SITUATIONS.items()}
    for name, call in {**calls, **{each.__name__: each for each in OTHERS}}.items():
        torch.manual_seed(0)
        (folder / name).mkdir(exist_ok=True)
        try:
            found[name] = call(folder / name) or ""
        except Exception:
            found[name] = traceback.format_exc()
        # Synchronize, so that a failure on one rank is not attributed to the next situation.
        dist.barrier()
    print(json.dumps(found))
    drop_in.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    main(Path(sys.argv[1]))

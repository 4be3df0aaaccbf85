"""What the ranks do in each case of a self-test, before the fault and after the recovery.

A scenario prepares its round and returns the operation in which the healthy ranks are to be blocked by the fault.
"""

import ctypes
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from ..agent.processes.tree import read_entry
from .faults import POLL_S
from .ranks import dist
from .trial import STEPS_PER_ROUND, Trial

Blocking = Callable[[], object]

WIDTH = 64
SMALL_STATE_BYTES = 1 << 18
FAST_STEP_S = 0.02
SLOW_STEP_S = 0.1
PF_FORKNOEXEC = 0x40
"""The flag of a process that was forked and has not called exec (linux/sched.h)."""
TENSOR_ELEMENTS = 1 << 24
"""64 MiB. No operation needs more temporary memory than one tensor, so the state may nearly fill the device."""


class SavedState:
    """The tensors that the ranks save and restore.

    Their values depend on the position, the rank and the step, so that no rank is another's replica.
    """

    def __init__(self, nbytes: int, rank: int, device: torch.device) -> None:
        self._rank = rank
        elements = nbytes // 4
        self.tensors = {
            f"rank{rank}-{start}": torch.zeros(min(TENSOR_ELEMENTS, elements - start), dtype=torch.int32, device=device)
            for start in range(0, elements, TENSOR_ELEMENTS)
        }

    def fill(self, step: int) -> None:
        for index, tensor in enumerate(self.tensors.values()):
            tensor.copy_(self._values(index, tensor, step))

    def holds(self, step: int) -> bool:
        """Return whether all tensors have the values of `step`."""
        return all(torch.equal(each, self._values(i, each, step)) for i, each in enumerate(self.tensors.values()))

    def _values(self, index: int, like: Tensor, step: int) -> Tensor:
        first = step + 10 * index + 30_011 * self._rank
        return torch.arange(first, first + len(like), dtype=torch.int32, device=like.device)


# ---- where the healthy ranks are blocked --------------------------------------------------------------------------


def _item(trial: Trial) -> Blocking:
    return partial(trial.sum, 1.0)


def _barrier(trial: Trial) -> Blocking:
    return dist.barrier


def _backward(trial: Trial) -> Blocking:
    step = partial(_train_step, trial, DistributedDataParallel(_model(trial)))
    step()
    step()  # DDP rebuilds its buckets in the second forward pass, which takes a collective
    return step


def _save(trial: Trial) -> Blocking:
    state = _state(trial)
    _save_and_commit(trial, state)

    def save_next_step() -> None:
        if trial.on_gpu:  # the host runs ahead into the save, which waits for this collective
            dist.all_reduce(next(iter(state.tensors.values())))
        trial.round.checkpointer.save(trial.next_step(), state.tensors)
        trial.sum(1.0)

    return save_next_step


def _lazy_init(trial: Trial) -> Blocking:
    trial.init_group()
    return _item(trial)


def _eager_init(trial: Trial) -> Blocking:
    return partial(trial.init_group, eager=True)


def _graph(trial: Trial) -> Blocking:
    values = torch.ones(WIDTH, device=trial.device)
    graph = torch.cuda.CUDAGraph()
    # NCCL's watchdog thread queries events meanwhile, which the default mode forbids.
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):
        dist.all_reduce(values)

    def replay() -> float:
        values.fill_(1.0)
        graph.replay()
        return values[0].item()

    trial.expect(replay() == trial.round.world_size, "a captured all_reduce gave a wrong sum")
    return replay


# ---- checks -------------------------------------------------------------------------------------------------------


def _environment(trial: Trial) -> Blocking:
    round = trial.round
    for name, value in (("RANK", round.rank), ("WORLD_SIZE", round.world_size), ("LOCAL_RANK", round.local_rank)):
        trial.expect(os.environ.get(name) == str(value), f"{name} is {os.environ.get(name)}, not {value}")
    return _item(trial)


def _devices(trial: Trial) -> Blocking:
    """Check that this process uses no other GPU. A failed health check after the fault also fails the test case."""
    _save_and_commit(trial, _state(trial))  # background threads use CUDA too
    has_context = cast(Any, torch._C)._cuda_hasPrimaryContext  # pyright: ignore[reportPrivateUsage]
    others = [index for index in range(torch.cuda.device_count()) if index != trial.device.index and has_context(index)]
    trial.expect(not others, f"the process of {trial.device} also has a CUDA context on GPUs {others}")
    return _item(trial)


def _checkpoint(trial: Trial) -> Blocking:
    state = _state(trial, trial.job.state_bytes)
    first_stall_s, first_write_s = _save_and_commit(trial, state)  # this allocates the staging buffer
    stall_s, write_s = _save_and_commit(trial, state)
    trial.found.numbers |= {
        "save_gb_per_s": trial.job.state_bytes / stall_s / 1e9,
        "stall_s": max(first_stall_s, stall_s),
        "write_s": max(first_write_s, write_s),
    }
    _save_and_commit(trial, state, races=True)
    if trial.on_gpu:
        trial.expect(_staging_is_pinned(), "the staging buffer is not pinned, so saves are slow: see `ulimit -l`")
    return _item(trial)


def _rerun(trial: Trial) -> Blocking:
    model = nn.Sequential(nn.Dropout(0.5), _model(trial))
    data = iter([torch.ones(WIDTH, WIDTH, device=trial.device)])
    outputs: list[Tensor] = []
    for batches in trial.round.replayable(trial.next_step(), data, model):
        outputs.append(model(next(batches)))
        outputs[-1].sum().backward()  # pyright: ignore[reportUnknownMemberType]
        trial.round.validate("loss", float("nan") if trial.is_last_rank and len(outputs) == 1 else 1.0)
    trial.expect(len(outputs) == 2, f"a step with a rejected result ran {len(outputs)} times instead of twice")
    trial.expect(torch.equal(outputs[0], outputs[-1]), "the rerun of a step with dropout gave different bits")
    return _item(trial)


def _straggler(kind: str, trial: Trial) -> Blocking:
    communicate: Blocking = partial(dist.all_reduce, torch.zeros(WIDTH, device=trial.device))
    if kind == "ddp":
        communicate = partial(_train_step, trial, DistributedDataParallel(_model(trial)))
    elif kind == "fsdp2":
        model = _model(trial)
        fully_shard(model, mesh=init_device_mesh(trial.device.type, (trial.round.world_size,)))
        communicate = partial(_train_step, trial, model)

    # The delay must dominate the step, or a slow host would hide a slow device.
    usual_s = min(_seconds(communicate) for _ in range(3))
    busy_s = max(SLOW_STEP_S, 4 * usual_s) if trial.is_last_rank else FAST_STEP_S

    def step() -> None:
        trial.keep_busy(busy_s)
        communicate()
        trial.next_step()

    def steps() -> None:
        for _ in range(5):  # most of the waiting must happen in `communicate`, not in the check between the calls
            step()

    slow = trial.round.world_size - 1
    index = trial.round.index
    named = trial.repeat_until_logged(
        steps, lambda e: e.event == "straggler" and e.round == index and isinstance(e.ranks, list) and slow in e.ranks
    )
    trial.expect(named or not trial.is_last_rank, "was slowed down, but not named as a straggler")
    return _item(trial)


def _leaks(trial: Trial) -> Blocking:
    """Use subgroups and point-to-point operations, to expose leaks. `workload.py` measures resources in every round."""
    rank = trial.round.rank
    size = trial.round.world_size
    halves = [list(range(parity, size, 2)) for parity in (0, 1)]
    groups = [dist.new_group(ranks) for ranks in halves]
    trial.expect(trial.sum(1.0, groups[rank % 2]) == len(halves[rank % 2]), "a subgroup's all_reduce gave a wrong sum")
    message = torch.full((1,), float(rank), device=trial.device)
    if rank % 2:
        dist.recv(message, rank - 1)
        trial.expect(message.item() == rank - 1, "recv gave a wrong value")
    elif rank + 1 < size:
        dist.send(message, rank + 1)
    trial.sum(0.0)
    return _item(trial)


# ---- after the recovery -------------------------------------------------------------------------------------------


def _verify_restore(saves: int, trial: Trial, nbytes: int = SMALL_STATE_BYTES) -> None:
    """Check that the job resumes from the last complete save of the previous round, which made `saves` of them."""
    wanted = (trial.round.index - 1) * STEPS_PER_ROUND + saves
    state = _state(trial, nbytes)
    resume = trial.round.resume
    if resume is None or resume.step != wanted:
        trial.expect(
            holds=False, problem=f"the job resumes from step {resume and resume.step} instead of step {wanted}"
        )
        return
    trial.found.numbers["restore_s"] = _seconds(partial(trial.round.checkpointer.restore, state.tensors))
    trial.expect(state.holds(wanted), "the restored tensor differs from the saved one")


def _verify_checkpoint(trial: Trial) -> None:
    """Restore without this node's page cache, as a requeued job does."""
    for directory, _, names in os.walk(Path(trial.job.run_dir, "checkpoints")) if trial.round.local_rank == 0 else ():
        for name in names:
            with suppress(OSError), open(Path(directory, name), "rb") as file:  # an old checkpoint may be deleted
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    trial.sum(0.0)
    _verify_restore(3, trial, trial.job.state_bytes)


def _verify_forked(trial: Trial) -> None:
    entry = read_entry(os.getpid())
    forked = entry is not None and bool(entry.flags & PF_FORKNOEXEC)
    trial.expect(forked or not trial.is_last_rank, "the replacement was not forked, so it had to import torch again")
    _train_step(trial, _model(trial))


# ---- helpers ------------------------------------------------------------------------------------------------------


def _seconds(work: Blocking) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _model(trial: Trial) -> nn.Module:
    return nn.Linear(WIDTH, WIDTH, device=trial.device)


def _train_step(trial: Trial, model: nn.Module) -> float:
    loss = model(torch.ones(4, WIDTH, device=trial.device)).sum()
    loss.backward()
    return loss.item()


def _state(trial: Trial, nbytes: int = SMALL_STATE_BYTES) -> SavedState:
    return SavedState(nbytes, trial.round.rank, trial.device)


def _save_and_commit(trial: Trial, state: SavedState, *, races: bool = False) -> tuple[float, float]:
    """Save the next step. Return the seconds for which `save` blocked, and those from its call to the commit.

    With `races`, the save must wait for work that is still queued, and must not see the step that follows at once.
    """
    step = trial.next_step()
    if races:
        trial.keep_busy(SLOW_STEP_S)
    state.fill(step)
    if not races:
        trial.sum(0.0)
    began = time.monotonic()
    blocked_s = _seconds(partial(trial.round.checkpointer.save, step, state.tensors))
    if races:
        state.fill(step + 1)
    pause = partial(time.sleep, POLL_S)
    extra_s = trial.job.transfer_s
    committed = trial.repeat_until_logged(pause, lambda e: e.event == "checkpoint" and e.step == step, extra_s)
    trial.expect(committed, f"the checkpoint of step {step} was not committed")
    return blocked_s, time.monotonic() - began


def _staging_is_pinned() -> bool:
    rows = Path("/proc/self/maps").read_text().splitlines()
    addresses = [int(row.partition("-")[0], 16) for row in rows if "memfd:perdure-image" in row]
    first_bytes = [torch.frombuffer((ctypes.c_char * 1).from_address(at), dtype=torch.uint8) for at in addresses]
    return any(each.is_pinned() for each in first_bytes)


SCENARIOS: dict[str, Callable[[Trial], Blocking]] = {
    "item": _item,
    "forked": _item,
    "backward": _backward,
    "barrier": _barrier,
    "save": _save,
    "lazy-init": _lazy_init,
    "eager-init": _eager_init,
    "graph": _graph,
    "environment": _environment,
    "devices": _devices,
    "checkpoint": _checkpoint,
    "rerun": _rerun,
    "leaks": _leaks,
    **{f"straggler-{kind}": partial(_straggler, kind) for kind in ("all-reduce", "ddp", "fsdp2")},
}

BEFORE_GROUP = frozenset({"lazy-init", "eager-init"})
"""Scenarios that need a round without a process group. Their first round only verifies the previous case."""

VERIFICATIONS: dict[str, Callable[[Trial], None]] = {
    "save": partial(_verify_restore, 1),
    "checkpoint": _verify_checkpoint,
    "forked": _verify_forked,
}

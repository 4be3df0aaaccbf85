"""Reports the torch.distributed operations that this process is in, and its progress in each group.

torch's Flight Recorder records every collective anyway (`TORCH_FR_BUFFER_SIZE`, 2,000 by default), so this adds no cost
to training. gloo and NCCL have separate recorders, and separate sequence numbers even within one group.
`ProcessGroupNCCL2` has no recorder of its own, so its entries come from `recorder.py`.

The Flight Recorder omits gloo's `send` and `recv`, and it may be disabled. Then the main thread's stack shows the
current function of torch.distributed, and the group's sequence number shows the number of calls. A host that waits for
its GPU is in no such function, so it is assumed to be in the last collective of each NCCL group.

Ranks also wait for each other while they create a process group, which only the stack shows. All ranks create groups in
the same order, so creations are reported as the operations of an extra group with an empty name.
"""

import os
import re
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import msgspec

from ...protocol.reports.position import (
    MAX_PENDING_OPERATIONS,
    MAX_REPORTED_GROUPS,
    NAME_LIMIT,
    OWN_PREFIX,
    UNNAMED_COLLECTIVE,
    VOTE_GROUP,
    Operation,
    runs_of,
)
from ..cpython.frames import callers, main_frame, module_of
from ..shared.environment_rules import LEGACY_BACKENDS, NCCL2_BACKENDS
from .backends import C10D, backends, c10d_frames
from .devices import has_queued_work
from .recorder import POINT_TO_POINT, recorders

OWN_COLLECTIVES = "perdure.worker_runtime.results.agreement"
"""The module that runs the vote before each update, and perdure's other collectives of a step."""
_PARTNERS = {"send": "dst", "isend": "dst", "recv": "src", "irecv": "src"}
"""The point-to-point functions, and the argument that names the peer."""
_PAIR = re.compile(r"(send|recv) \d+(?:->|<-)(\d+)$")
"""Matches NCCL's point-to-point entries, such as `nccl:recv 0<-1`. The ranks are relative to the group."""
_votes: list[Operation] = []
"""The vote through perdure's store in which the main thread waits, if any."""


class Entry(msgspec.Struct):
    """One torch.distributed operation in torch's Flight Recorder.

    Attributes:
        process_group: The group's name and description.
        retired: Whether the operation has finished. For NCCL, `state` shows that earlier.
        p2p_seq_id: Counts the group's transfers. Those of one `batch_isend_irecv` have the same number.
        op_id: Counts all of the group's operations.
    """

    process_group: tuple[str, str]
    profiling_name: str
    collective_seq_id: int
    time_created_ns: int
    state: str = ""
    retired: bool = False
    is_p2p: bool = False
    p2p_seq_id: int = 0
    op_id: int = 0


class Record(msgspec.Struct):
    """The Flight Recorder's entries, oldest first."""

    entries: list[Entry] = []


class Operations(NamedTuple):
    """A rank's pending torch.distributed operations and its progress in each process group; see `Position`."""

    begun: tuple[Operation, ...] = ()
    entered: tuple[tuple[str, int], ...] = ()


class KnownGroup(NamedTuple):
    """A process group. `label` is its description, and `ranks` are its global ranks in group order."""

    name: str
    label: str
    ranks: tuple[int, ...]
    handle: Any

    def collective(self, name: str, number: int) -> Operation:
        return Operation(self.name[:NAME_LIMIT], self.label, name[:NAME_LIMIT], number, runs_of(sorted(self.ranks)))

    def message(self, name: str, partners: list[int]) -> Operation:
        """Describe a send or a receive. partners: the other rank, unless that may be any."""
        return Operation(self.name[:NAME_LIMIT], self.label, name, 0, runs_of(partners))


def operations(since_ns: int, *, ask_device: bool = False) -> Operations:
    """Return this rank's pending torch.distributed operations, and its progress in each existing process group.

    Args:
        since_ns: The wall time at which the round began. A group of an earlier round may have had the same name.
        ask_device: Whether a GPU may be queried, which would invalidate the capture of a CUDA graph.
    """
    c10d: Any = sys.modules.get(C10D)
    if not hasattr(c10d, "_world"):
        return Operations()
    making = _making(c10d)
    made = int(c10d._world.group_count)
    of_groups = _of_groups(c10d, since_ns, ask_device)
    begun = of_groups.begun
    if _is_in_own_collective():
        begun = tuple(_named_as_own(operation, of_groups) for operation in begun)
    return Operations(
        (*making, *_votes, *begun)[:MAX_PENDING_OPERATIONS],
        (*([("", made)] if made else []), *of_groups.entered)[:MAX_REPORTED_GROUPS],
    )


@contextmanager
def waiting_in_vote(step: int, world_size: int) -> Generator[None]:
    """Report a vote through the store like a collective, so that the diagnosis of a hang names the missing ranks."""
    try:
        _votes.append(Operation(VOTE_GROUP, "default", "perdure's own vote", step, ((0, world_size - 1, 1),)))
        yield
    finally:
        _votes.clear()


def has_flight_recorder() -> bool:
    """Return whether any operation has been recorded, so that pending ones are known without the stack."""
    return bool(recorders) or bool(_entries())


def _is_in_own_collective() -> bool:
    return any(module_of(frame) == OWN_COLLECTIVES for frame in callers(main_frame()))


def _named_as_own(operation: Operation, of_groups: Operations) -> Operation:
    """perdure waits for its collective, so that is the last one that this rank has entered in the default group."""
    if operation.label != "default" or (operation.group, operation.number) not in of_groups.entered:
        return operation
    return msgspec.structs.replace(operation, name=OWN_PREFIX + operation.name)


def count_operations() -> int:
    """Return a number that grows with each operation that this rank starts in any process group."""
    c10d: Any = sys.modules[C10D]
    return sum(map(_count, c10d._world.pg_names))


def _making(c10d: Any) -> tuple[Operation, ...]:
    """Return the process group creation in which the main thread waits for other ranks, if any."""
    for frame in c10d_frames():
        name = frame.f_code.co_name
        given = frame.f_locals
        if name == "_new_group_with_tag" and not given.get("use_local_synchronization"):  # torch does not count those
            ranks: list[int] = given.get("ranks") or list(range(c10d.get_world_size()))
            label = str(given.get("group_desc") or "")[:NAME_LIMIT]
            return (Operation("", label, "new_group", c10d._world.group_count, runs_of(sorted(ranks))),)
        if name == "init_process_group":
            size: int = given.get("world_size", -1)
            size = size if size > 0 else int(os.environ.get("WORLD_SIZE", "0"))
            return (Operation("", "", name, 1, runs_of(range(size))),)
    return ()


def _of_groups(c10d: Any, since_ns: int, ask_device: bool) -> Operations:
    groups = {each.name: each for each in _groups(c10d)}
    if not groups:
        return Operations()
    on_gpu = {each.key[0] for each in backends() if each.key[1] == "cuda"}
    entries = [each for each in _entries() if each.time_created_ns >= since_ns and each.process_group[0] in groups]
    entries = _resolve_batches(entries)
    entries += [entry for group in groups.values() for entry in _recorded_entries(group)]
    called = _called(c10d, groups)
    if not entries:
        counts = {name: count for name, group in groups.items() if (count := _count(group.handle))}
        if not called and ask_device and on_gpu and has_queued_work():
            used = [name for name in counts if name in on_gpu]
            called = tuple(groups[name].collective(UNNAMED_COLLECTIVE, counts[name]) for name in used)
        return Operations(called, tuple((name[:NAME_LIMIT], count) for name, count in counts.items()))
    for entry in entries:
        name, description = entry.process_group
        if name in on_gpu and entry.profiling_name.startswith("gloo:"):
            entry.process_group = f"cpu:{name}", description
            groups[f"cpu:{name}"] = groups[name]._replace(name=f"cpu:{name}")
    last: dict[str, int] = {}
    for entry in reversed(entries):
        if not entry.is_p2p:
            last.setdefault(entry.process_group[0][:NAME_LIMIT], entry.collective_seq_id)
    # A group's operations finish in order, so report only the first. NCCL may have hundreds queued behind it.
    # A batch waits for all its peers, so each direction and peer of a transfer counts separately.
    first: dict[tuple[str, str], Entry] = {}
    for entry in entries:
        if not entry.retired and entry.state != "completed":
            transfer = entry.profiling_name if entry.is_p2p else ""
            first.setdefault((entry.process_group[0], transfer), entry)
    begun = [_operation(entry, groups) for entry in first.values()]
    # A group's first call creates its communicator, and waits for the other ranks before it is recorded.
    begun += [each for each in called if not each.number or (each.number == 1 and each.group not in last)]
    return Operations(tuple(dict.fromkeys(begun)), tuple(last.items()))


def _resolve_batches(entries: list[Entry]) -> list[Entry]:
    """Give the sends and receives of each `batch_isend_irecv` the state of their batch, and drop the batch's entry.

    torch follows them with an entry `coalesced`, which has the `op_id` of the last one. It only ever completes that
    entry (pytorch/pytorch#137969).
    """
    transfers = {(entry.process_group, entry.op_id) for entry in entries if entry.is_p2p}
    batches: dict[tuple[tuple[str, str], int], Entry] = {}
    others: list[Entry] = []
    for entry in entries:
        if entry.profiling_name.endswith(":coalesced") and (entry.process_group, entry.op_id) in transfers:
            batches[entry.process_group, entry.p2p_seq_id] = entry
        else:
            others.append(entry)
    for entry in others:
        batch = batches.get((entry.process_group, entry.p2p_seq_id))
        if entry.is_p2p and batch is not None:
            entry.state = batch.state
            entry.retired = batch.retired
    return others


def _groups(c10d: Any) -> Iterator[KnownGroup]:
    world = c10d._world
    for handle, name in list(world.pg_names.items()):
        ranks = sorted(world.pg_group_ranks.get(handle, {}).items(), key=lambda item: item[1])
        label = str(getattr(handle, "group_desc", "")).removesuffix("_pg").replace("undefined", "")
        yield KnownGroup(str(name), label[:NAME_LIMIT], tuple(rank for rank, _ in ranks), handle)


def _entries() -> list[Entry]:
    """Return the entries of all of torch's Flight Recorders, those of each one in order."""
    bindings: Any = sys.modules["torch"]._C._distributed_c10d
    # From torch 2.15 on, a backend without a recorder of its own gets one under its name.
    names = {str(each.backend.name()) for each in backends() if hasattr(each.backend, "name")} - LEGACY_BACKENDS
    if recorders:
        names -= NCCL2_BACKENDS
    dumps: list[tuple[str, dict[str, str]]] = [("_dump_fr_trace_json", {}), ("_dump_nccl_trace_json", {})]
    entries: list[Entry] = []
    for function, options in [*dumps, *(("_dump_fr_trace_json", {"backend": name}) for name in sorted(names))]:
        with suppress(AttributeError, TypeError, RuntimeError):  # not in this torch, or the device has failed
            dump = getattr(bindings, function)(includeCollectives=True, onlyActive=False, **options)
            entries += msgspec.json.decode(dump, type=Record).entries
    return entries


def _recorded_entries(group: KnownGroup) -> Iterator[Entry]:
    """Yield the operations that perdure has recorded for `group`, in the form of the Flight Recorder's entries."""
    recorder = recorders.get(group.handle)
    for each in recorder.operations() if recorder is not None else ():
        is_p2p = each.name in POINT_TO_POINT
        name = f"{each.name} {group.handle.rank()}->{each.peer}" if is_p2p else each.name
        yield Entry((group.name, group.label), name, each.number, 0, retired=not each.is_pending, is_p2p=is_p2p)


def _operation(entry: Entry, groups: dict[str, KnownGroup]) -> Operation:
    group = groups[entry.process_group[0]]
    name = entry.profiling_name.partition(":")[2] or entry.profiling_name
    pair = _PAIR.search(name)
    if pair is not None and int(pair[2]) < len(group.ranks):
        return group.message(pair[1], [group.ranks[int(pair[2])]])
    return group.collective(name, entry.collective_seq_id)


def _called(c10d: Any, groups: dict[str, KnownGroup]) -> tuple[Operation, ...]:
    """Return the operation for the torch.distributed function that the main thread is in, if any."""
    for frame in c10d_frames():
        name = frame.f_code.co_name
        if name in c10d.__all__ and "group" in frame.f_code.co_varnames:
            return _call(c10d, groups, name, frame.f_locals)
    return ()


def _call(c10d: Any, groups: dict[str, KnownGroup], name: str, given: dict[str, Any]) -> tuple[Operation, ...]:
    handle = given.get("group") or c10d.GroupMember.WORLD
    group = next((each for each in groups.values() if each.handle is handle), None)
    if group is None:
        return ()
    if name not in _PARTNERS:
        return (group.collective(name, _count(group.handle)),)
    partner: int | None = given.get(_PARTNERS[name])
    in_group: int | None = given.get(f"group_{_PARTNERS[name]}")
    if partner is None and in_group is not None:
        partner = group.ranks[in_group]
    return (group.message(name.removeprefix("i"), [] if partner is None else [partner]),)


def _count(group: Any) -> int:
    """Return the number of operations that were started in `group`."""
    try:
        return int(group._get_sequence_number_for_group())
    except RuntimeError:
        return 0  # no operation yet, or the backend does not count them

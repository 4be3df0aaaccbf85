"""Formats ranks, faults and rounds for log messages."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from ....protocol.checkpoints import SaveId, Tier
from ....protocol.faults import ExpiredTimeout, Fault, FaultKind
from ....protocol.host.text import (
    USER_TEXT_LIMIT,
    and_more,
    counted,
    first_few,
    plural,
    shortened,
    signal_name,
    size,
    spans,
)
from ....protocol.reports.position import Position
from ....protocol.reports.restore import RestoreSource
from ....protocol.reports.reuse import Reuse
from ....protocol.settings import Settings
from .blame import RootCause
from .commands import Finished
from .roster import SlotRecord
from .round import RoundState
from .script_errors import cannot_restore, is_bus_error, is_import_error

LIST_LIMIT = 16
"""The most names that one message lists. The rest are counted."""

NEAR_TIME_LIMIT = "the job is near its time limit"


def what(fault: Fault, *, short: bool = False) -> str:
    """Describe a fault in one line: `ValueError: boom at /home/me/train.py:12, after 20 steps`.

    Ranks report only finished steps, so it is not known whether the next one had begun.

    short: omit the boilerplate in messages of gloo and torch; see `without_boilerplate`
    """
    message = without_boilerplate(fault.message) if short else one_line(fault.message)
    where = f" at {fault.place}" if fault.place else ""
    if where and cannot_restore(fault):  # the message ends with advice
        where = f" (raised{where})"
    if fault.step >= 0 and f"step {fault.step}" not in message:
        where += f", after {counted(fault.step, 'step')}"
    if is_bus_error(fault):
        where += " (the server of a mapped file may be away, or /dev/shm may be full)"
    return message + where


def killed(number: int, error: str) -> str:
    """Describe a death by the signal `number`: `killed by SIGABRT: CUDA error: an illegal memory access`.

    error: the error for which the process has ended itself; may be empty
    """
    how = f"killed by {signal_name(number)}"
    return f"{how}: {error}" if error else how


def stands(position: Position) -> str:
    """Describe where a rank is (`is blocked at loader.py:88, in fetch`), or why that is unknown."""
    function = f", in {position.function}" if position.function else ""
    waits = bool(position.begun) or position.in_collective
    verb = "is" if position.may_be_working and not waits else "is blocked"
    inner = ""
    if position.framework_place:
        inner = f"{position.framework_place}, in {position.framework_function}, called from "
    where = f"{verb} at {inner}{position.place}{function}" if position.place else ""
    return " and ".join(filter(None, (position.trouble, where))) or "did not report where it is blocked"


def one_line(message: str) -> str:
    """Return the first line of an error message, joined with the rest if that line is incomplete.

    Further lines are usually a native stack, which `perdure inspect` shows. The first line is incomplete if it ends
    with a colon, or with the place where `clip` has cut the message.
    """
    first, _, rest = message.partition("\n")
    is_incomplete = first.rstrip().endswith(":") or rest.startswith("... [")
    return " ".join(message.split()) if is_incomplete else first


_SOURCE = re.compile(r"\[[^\s\]]*\.(?:cc|cpp|c|cu|h|hpp):\d+\] ?")
"""The source location in an error of gloo or torch: `[/__w/.../tcp/pair.cc:553] `."""

_ADVICE = re.compile(r"\. This is typically caused by .*")
"""gloo's advice to check the remote worker, which perdure's root-cause attribution makes redundant."""


def without_boilerplate(message: str) -> str:
    """Return a message as one line without boilerplate: `RuntimeError: Connection closed by peer [::1]`."""
    return _ADVICE.sub("", _SOURCE.sub("", one_line(message)))


_VARYING = re.compile(r"(?<=\w)<\d+>| (?:opcode|len)=\S+|(?<=NET/OFI Request) 0x\w+")
"""In NCCL's errors: a socket's port, the undefined fields of a failed completion, and the address of a request."""


def without_varying_details(message: str) -> str:
    """Return a message as `without_boilerplate` does, and in a form that is the same for equal network errors."""
    return _VARYING.sub("", without_boilerplate(message))


NVRX_CLIENT = (
    "the script uses NVRx's RankMonitorClient, which needs ft_launcher: replace its import with "
    "`from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient`. If Megatron starts that client, "
    "pass --framework megatron instead, without --plain"
)


def hopeless(fault: Fault, rank: int | None = None, *, import_advice: str = "") -> str:
    """Explain why a program is not retried. The first line has the reason, and the rest its traceback or stderr."""
    left = fault.kind is FaultKind.EXIT
    text = describe(fault, rank)
    if left:
        text += _last_stderr_line(fault)
    text += "; not retried, because it would fail again"
    if import_advice and is_import_error(fault):
        text += f"; {import_advice}"
    detail = fault.detail.strip()
    if "\n" in detail or (detail and not left):  # a single line of stderr is in the text already
        text += f":\n{fault.detail}"
    return text


def last_error(fault: Fault) -> str:
    """Describe a fault in one line, and for a process that has exited, also its error."""
    if fault.kind is FaultKind.EXIT:
        return what(fault) + _last_stderr_line(fault)
    return what(fault)


def _last_stderr_line(fault: Fault) -> str:
    """Return the last line of an exited process's stderr, where Python prints the error: `: KeyError: 'lr'`."""
    *_, last = fault.detail.strip().split("\n")
    return f": {shortened(last, USER_TEXT_LIMIT)}" if last else ""


def ended(end: Finished) -> str:
    """Format the last log line: `the job ended with code 0: completed; 8 of 8 checkpoints committed`."""
    reason = end.reason.partition("\n")[0].removesuffix(":")
    parts = (reason, *end.remarks.values(), end.exactness.warning, end.world, end.saves)
    return f"the job ended with code {end.code}: {'; '.join(filter(None, parts))}"


def describe(fault: Fault, rank: int | None = None, *, short: bool = False) -> str:
    """Describe a fault and where it occurred: `rank 3 (n1/1): killed by SIGKILL`."""
    if fault.of_job:
        return what(fault, short=short)
    who = fault.slot if rank is None else f"rank {rank} ({fault.slot})"
    return f"{who}: {what(fault, short=short)}"


def root_cause(blame: RootCause) -> str:
    return describe(blame.cause.fault, blame.cause.rank)


def checkpoint(settings: Settings, save: SaveId, tier: Tier) -> str:
    """Format `step 20 (round 1), local tier`. A job without a local tier has one place, so its tier is not named."""
    if settings.non_persistent_local_ckpt_dir is None:
        return str(save)
    return f"{save}, {tier.value} tier"


def listing(names: Iterable[object]) -> str:
    """Join at most LIST_LIMIT names, and count the rest."""
    return first_few([str(name) for name in names], LIST_LIMIT)


def ranks(numbers: Iterable[int]) -> str:
    """Format ranks as `rank 3` or `ranks 0-3, 7`, with at most LIST_LIMIT ranges."""
    ordered = sorted(numbers)
    return f"{plural(len(ordered), 'rank')} {numbers_as_ranges(ordered)}"


def sources(read_bytes: Mapping[str, int], *, names_tiers: bool = True) -> str:
    """Format what a restore has read, the most first: `memory (2.0 GB) and the durable tier (12.0 kB)`."""
    parts: list[str] = []
    for source, nbytes in sorted(read_bytes.items(), key=lambda item: (-item[1], item[0])):
        name = source
        if source != RestoreSource.MEMORY.value:
            name = f"the {source} tier" if names_tiers else "files"
        parts.append(f"{name} ({size(nbytes)})")
    return " and ".join(parts)


def numbers_as_ranges(ordered: list[int]) -> str:
    """Format sorted numbers as `0-3, 7`."""
    return ranges(spans(ordered)[:LIST_LIMIT], len(ordered))


def ranges(listed: Sequence[tuple[int, int]], total: int) -> str:
    """Format inclusive ranges that hold some of `total` numbers: `0-3, 7 and 5 more`."""
    shown = (str(first) if first == last else f"{first}-{last}" for first, last in listed)
    return and_more(shown, total - sum(last - first + 1 for first, last in listed))


@dataclass(frozen=True, slots=True)
class Move:
    """The assignment of `rank` to a process that did not have it before.

    was: the process's previous rank; None if it was a hot spare or was respawned.
    """

    rank: int
    record: SlotRecord
    respawned: bool
    was: int | None

    def continues(self, last: "Move") -> bool:
        """Whether this rank reassignment follows `last` in rank and slot and is of its kind, so that they merge."""
        ours = self.record
        theirs = last.record
        near = ours.agent is theirs.agent and (ours.state.index, self.rank) == (theirs.state.index + 1, last.rank + 1)
        was = None if last.was is None else last.was + 1
        return near and self.respawned == last.respawned and self.was == was


def moves(old: RoundState, new: RoundState) -> str:
    """Describe the changes in rank assignment: `n0/4 takes rank 1`, `n7/0-7 take ranks 8-15`."""
    runs: list[list[Move]] = []
    for move in _moved(old, new):
        if runs and move.continues(runs[-1][-1]):
            runs[-1].append(move)
        else:
            runs.append([move])
    more = sum(len(run) for run in runs[LIST_LIMIT:])
    return and_more(map(_one_move, runs[:LIST_LIMIT]), more)


def _moved(old: RoundState, new: RoundState) -> Iterator[Move]:
    if new.rank_of is old.rank_of:
        return
    for rank, record in new.assignments.items():
        was = old.rank_of.get(record)
        replaced = was is not None and old.generations[was] != new.generations[rank]
        # A new process is not worth logging if each round has new ones.
        respawned = replaced and not record.state.plain and record.state.reuse is Reuse.REUSABLE
        if respawned or was != rank:
            yield Move(rank, record, respawned, was=None if respawned else was)


def _one_move(run: list[Move]) -> str:
    first = run[0]
    last = run[-1]
    many = len(run) > 1
    came = " (respawned)" if first.respawned else ""
    if first.was is not None:
        came = f" (were ranks {first.was}-{last.was})" if many else f" (was rank {first.was})"
    takes = "take ranks" if many else "takes rank"
    return f"{_slots(run)}{came} {takes} {numbers_as_ranges([move.rank for move in run])}"


def _slots(run: list[Move]) -> str:
    first = run[0].record
    last = run[-1].record
    return first.slot if first is last else f"{first.slot}-{last.state.index}"


def given_up(late: Mapping[int, str], timeouts: Mapping[int, ExpiredTimeout | None]) -> str:
    """List killed ranks by their timeout, or else by their reason: `ranks 3, 5-7 (barrier_timeout)`."""
    by_reason: dict[str, list[int]] = {}
    for rank, why in sorted(late.items()):
        label = why
        if timeout := timeouts.get(rank):
            label = timeout.label or timeout.setting
        by_reason.setdefault(label, []).append(rank)
    return listing(f"{ranks(numbers)} ({why})" for why, numbers in by_reason.items())


def milliseconds(start: float | None, end: float | None) -> float | None:
    if start is None or end is None:
        return None
    return round(max(end - start, 0.0) * 1e3, 1)


def missing(records: Iterable[SlotRecord]) -> str:
    return listing(f"{record.slot} ({record.state.phase.value})" for record in records)

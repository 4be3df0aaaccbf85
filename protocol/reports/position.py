"""Where each rank is blocked, reported when a round hangs and before it is aborted.

There may be thousands of ranks, so the report is small: the main thread's source location and the pending
torch.distributed operations. Only the ranks that the controller selects also send the stacks of all threads.
"""

from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from ..optional.parts import OptionalPart

MAX_PENDING_OPERATIONS = 8
"""Maximum number of pending operations that a rank reports, oldest first."""
MAX_REPORTED_GROUPS = 16
"""Maximum number of process groups whose progress a rank reports; the most recently used ones are chosen."""
MAX_RUNS = 32
"""Maximum number of `Run`s that describe a group's ranks. The ranks of a group that needs more are omitted."""
NAME_LIMIT = 64
"""Maximum characters of a group name, group description or function name."""
PLACE_LIMIT = 300
"""Maximum characters of a source location."""
STACKS_LIMIT = 16_384
"""Maximum characters of one process's stacks. The middle of a longer text is replaced by a marker."""

STOPPED = "is stopped (SIGSTOP, or a debugger)"
"""The `trouble` of a process that is stopped."""

VOTE_GROUP = "vote"
"""The `group` of a vote through perdure's store, whose `number` is its step."""

OWN_PREFIX = "perdure's own "
"""Precedes the `name` of a collective of perdure in which the main thread waits."""
UNNAMED_COLLECTIVE = "collective"
"""The `name` of a collective that no Flight Recorder has recorded."""

Run = tuple[int, int, int]
"""An arithmetic progression of ranks: (first, last, stride)."""


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A torch.distributed operation that a rank has started but not finished.

    group: torch's name for the process group, identical on all its ranks. Empty while a group is being created, in
        which case `number` counts the groups created so far.
    label: The group's description; may be empty.
    name: The operation, such as `all_reduce` or `recv`.
    number: The collective's sequence number in the group, from 1; 0 for `send` and `recv`, which are not counted.
    ranks: The participants, or the peer for `send` and `recv`. Empty if unknown.
    """

    group: str
    label: str
    name: str
    number: int
    ranks: tuple[Run, ...] = ()


class DataPhase(StrEnum):
    READING = "reading"
    EPOCH_ENDED = "epoch_ended"
    """The rank is in the script's code after its batch loop."""
    JOINED = "joined"
    """The rank has no further batch, and answers the collectives of DDP in torch's `Join`."""
    LOOP_ENDED = "loop_ended"
    """The rank has no further batch, and waits for the other ranks before the last checkpoint."""


class BatchCount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The batches that perdure's loop has read in this round. A skipped one has had no backward pass and no update."""

    read: int
    skipped: int
    phase: DataPhase

    @property
    def used(self) -> int:
        return self.read - self.skipped


class Position(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Where a rank is blocked in a hung round: its line of code and its torch.distributed operations.

    place, function: `file:line` and function of the main thread's innermost frame in user code; empty if the process
        did not respond.
    trouble: The reason why the stacks could not be dumped normally; otherwise empty.
    begun: The pending operations, oldest first.
    entered: The number of the last collective entered in each group, by group name. The empty name gives the number of
        groups created.
    stacks: The stacks of all threads, if the controller asked for them.
    step: The last step that the rank has reported, or -1.
    batches: None outside perdure's loop.
    in_collective: The main thread was seen waiting for other ranks, even if `begun` is empty.
    may_wait_for_gpu: The process has NCCL groups and could not report its operations, because the GIL is held. torch
        holds the GIL in some waits for the GPU, so the rank may be in a collective although `begun` is empty.
    part: The optional part of perdure in which the main thread waits.
    may_be_working: The main thread executes Python, or is in a pause that has not expired.
    is_in_background: Neither the main thread nor the default stream seems to wait for the operations in `begun`.
    framework_place, framework_function: The innermost frame in a framework, such as Megatron, that `place` has called.
    is_between_steps: The main thread is in Megatron's `pretrain()`, but in no training step.
    """

    place: str = ""
    function: str = ""
    trouble: str = ""
    begun: tuple[Operation, ...] = ()
    entered: tuple[tuple[str, int], ...] = ()
    stacks: str = ""
    step: int = -1
    batches: BatchCount | None = None
    in_collective: bool = False
    may_wait_for_gpu: bool = False
    part: OptionalPart | None = None
    may_be_working: bool = False
    is_in_background: bool = False
    framework_place: str = ""
    framework_function: str = ""
    is_between_steps: bool = False

    def within(self, rank: int, world_size: int) -> "Position":
        """Return the position of `rank` without operations whose groups number ranks differently from the job.

        A script may create its own world, for example within one node or with processes outside the job.
        """
        known = tuple(each for each in self.begun if _is_numbered_alike(each, rank, world_size))
        return self if len(known) == len(self.begun) else replace(self, begun=known)


def _is_numbered_alike(operation: Operation, rank: int, world_size: int) -> bool:
    runs = operation.ranks
    takes_part = not operation.number or not runs or any(rank in _ranks_of(run) for run in runs)
    return takes_part and all(first >= 0 and last < world_size for first, last, _ in runs)


def runs_of(ranks: Sequence[int]) -> tuple[Run, ...]:
    """Compress ascending ranks into runs: 0, 8, 16 gives (0, 16, 8). Returns () if that takes more than MAX_RUNS."""
    runs: list[Run] = []
    for rank in ranks:
        first, last, step = runs[-1] if runs else (rank, rank, 0)
        if runs and (first == last or rank == last + step):
            runs[-1] = first, rank, rank - last
        else:
            runs.append((rank, rank, 1))
    return tuple(runs) if len(runs) <= MAX_RUNS else ()


def ranks_of(runs: Iterable[Run]) -> set[int]:
    return {rank for run in runs for rank in _ranks_of(run)}


def _ranks_of(run: Run) -> range:
    first, last, step = run
    return range(first, last + 1, max(step, 1))

"""The messages of `perdure stacks`, from a rank's threads to the report for the operator.

The stacks of 100,000 ranks would be hundreds of megabytes, so the controller asks twice. First each agent takes a
sample of its processes, and replies with a digest per group of equal stacks. Then the controller fetches each stack
that it will show from one agent. Either message may be lost, so the controller repeats its request, and the agent
replies from the same sample.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from ..host.text import ELLIPSIS, printable
from ..names import Slot

SAMPLE_TIMEOUT_S = 6.0
"""The longest time that an agent takes for a sample."""
THREAD_BYTES = 16_384
"""The approximate maximum size of one thread's frames. The middle of a deeper stack is left out."""
STACK_BYTES = 32_768
"""The approximate maximum size of the frames of all threads of a process. Further threads are left out."""
NAME_BYTES = 300
"""The maximum size of a file or function name."""
_FRAME_BYTES = 48
"""The size of an encoded frame without its names."""


class Frame(msgspec.Struct, frozen=True, order=True, gc=False):
    """One call in a stack. A frame with an empty `file` is a marker, whose `function` says what was left out."""

    file: str
    line: int
    function: str


Thread = tuple[Frame, ...]
"""A thread's frames, most recent call first."""


class Call(NamedTuple):
    """A frame as the interpreter has it: its names have any length and any characters."""

    file: str
    line: int
    function: str


class DumpStacks(msgspec.Struct, frozen=True, tag="dump_stacks"):
    """An agent's request to a rank for the stacks of its threads."""


class DumpedStacks(msgspec.Struct, frozen=True, tag="dumped_stacks"):
    """A rank's reply to `DumpStacks`. The main thread is first."""

    threads: tuple[Thread, ...]


class Stack(msgspec.Struct, frozen=True):
    """The threads of a process, with the main thread first.

    place: The main thread's innermost frame in the user's code, or else its innermost frame.
    """

    place: Frame
    threads: tuple[Thread, ...]


class RequestStacks(msgspec.Struct, frozen=True, tag="request_stacks"):
    """The controller's request to an agent for its sample `name`, which the first such request creates.

    wanted: The digests whose stacks the reply must include.
    """

    name: str
    all_threads: bool
    wanted: tuple[bytes, ...] = ()


class SlotGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An agent's processes with equal stacks and the same trouble.

    digest: Identifies the stack; empty if it is unknown.
    trouble: Why the processes did not reply. Their stack may still have been read from outside.
    """

    digest: bytes
    trouble: str
    slots: tuple[Slot, ...]


class AgentStacks(msgspec.Struct, frozen=True, tag="agent_stacks"):
    """An agent's reply to `RequestStacks`, with the wanted stacks by digest."""

    name: str
    groups: tuple[SlotGroup, ...]
    stacks: dict[bytes, Stack] = {}


class Members(msgspec.Struct, frozen=True):
    """Some of a job's processes. The lists are shortened if they are long, and the counts are always complete.

    ranks: Ranges of ranks, each as (first, last).
    slots: The processes without a rank, such as hot spares.
    nodes: A Slurm host list.
    """

    count: int
    ranks: tuple[tuple[int, int], ...]
    rank_count: int
    slots: tuple[str, ...]
    nodes: str
    node_count: int


class StackGroup(Members, frozen=True):
    """The processes with equal stacks and the same trouble. See `SlotGroup` and `Stack` for the fields."""

    trouble: str
    place: Frame | None
    threads: tuple[Thread, ...]


class StackReport(msgspec.Struct, frozen=True):
    """The outcome of `perdure stacks`, which `--json` prints.

    count: The number of processes.
    group_count: The number of groups, including those that are left out.
    groups: The groups with ranks and then those without, each with the smallest first.
    left_out: The processes of the groups that are not in `groups`.
    without_stack: The processes whose stack is unknown.
    """

    count: int
    group_count: int
    groups: tuple[StackGroup, ...]
    left_out: Members
    without_stack: Members


def bounded(threads: Iterable[Sequence[Call]]) -> tuple[Thread, ...]:
    """Return `threads` with printable names, cut to THREAD_BYTES each and STACK_BYTES in total."""
    kept: list[Thread] = []
    room = STACK_BYTES
    for calls in threads:
        head = _leading(calls, THREAD_BYTES // 2)
        rest = calls[len(head) :]
        tail = _leading(rest[::-1], THREAD_BYTES - _size(head))[::-1]
        cut = [Frame("", 0, f"{len(rest) - len(tail)} frames left out")] if len(tail) < len(rest) else []
        thread = (*head, *cut, *tail)
        room -= _size(thread)
        if room < 0:
            return (*kept, (Frame("", 0, "further threads left out"),))
        kept.append(thread)
    return tuple(kept)


def _leading(calls: Sequence[Call], room: int) -> list[Frame]:
    """Return the frames of as many of the first `calls` as fit into `room` bytes."""
    frames: list[Frame] = []
    for file, line, function in calls:
        frame = Frame(_name(file) or "?", line, _name(function))
        room -= _size((frame,))
        if room < 0:
            break
        frames.append(frame)
    return frames


def _size(frames: Iterable[Frame]) -> int:
    return sum(_FRAME_BYTES + len(msgspec.json.encode((frame.file, frame.function))) for frame in frames)


def _name(text: str) -> str:
    data = (text if text.isprintable() else printable(text)).encode()
    return (ELLIPSIS if len(data) > NAME_BYTES else "") + data[-NAME_BYTES:].decode(errors="ignore")

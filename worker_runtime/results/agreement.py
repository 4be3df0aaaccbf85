"""Small collectives with which the ranks of a round reach the same decision after each run of a step."""

from collections import Counter
from dataclasses import dataclass
from typing import cast

import torch
import torch.distributed as dist
from xxhash import xxh3_64_intdigest

from ...protocol.errors import PerdureError
from ...protocol.host.text import counted
from ..collectives.stream_marks import pinned_bytes
from .device import collective_device

MAX_VALUE_BYTES = 200
"""Maximum length of the other ranks' values in the message of `ValuesDiffer`."""


@dataclass(frozen=True, slots=True)
class RankMaximum:
    """The maximum of a number over all ranks, with the lowest and the highest rank that has this maximum."""

    number: int
    first: int
    last: int

    @property
    def is_single_rank(self) -> bool:
        return self.first == self.last


class StepsDiffer(PerdureError, RuntimeError):
    """This rank passed a different step number to `round.replayable` than most ranks of its round.

    All ranks must continue from the same step, such as the one that `round.checkpointer.restore` returns.
    """


class ValuesDiffer(PerdureError, RuntimeError):
    """A value checked with `round.validate(..., same=True)` differs between this rank and most other ranks.

    A typical cause is a learning rate scheduler that was not restored on every rank.
    """


class PeerResultRejected(PerdureError, RuntimeError):
    """Another rank failed a check, so this rank cannot finish the step either.

    The root cause is on the rank that raised `ResultRejected`, `StepsDiffer` or `ValuesDiffer`. Let this exception
    propagate out of the training function.
    """


def greatest(number: int, device: torch.device) -> RankMaximum:
    """Return the greatest `number` of all ranks. `device` is the device on which this rank computes."""
    rank, world_size = place()
    last_first = [number * world_size + rank, number * world_size + world_size - 1 - rank]
    last, first = maximum(last_first, device)
    return RankMaximum(last // world_size, world_size - 1 - first % world_size, last % world_size)


def any_rank(flags: list[bool], device: torch.device) -> list[bool]:
    """Return, for each of `flags`, whether any rank has set it."""
    return [bool(each) for each in maximum([int(flag) for flag in flags], device)]


def any_rank_in(step: int, here: bool, device: torch.device, same: str = "") -> bool:
    """Return whether `here` is true on any rank, and verify that all ranks have just run `step`.

    `same` is a text that must be equal on all ranks, unless the result is True. On a mismatch, the ranks in the
    minority raise StepsDiffer or ValuesDiffer, and the others raise PeerResultRejected.
    """
    digest = xxh3_64_intdigest(same.encode()) >> 1
    found, last, first, highest, lowest = maximum([int(here), step, -step, digest, -digest], device)
    if last != -first:
        text = f"the ranks are at different steps, from {-first} to {last}; this rank is at step {step}"
        error = PeerResultRejected if step == _most_common(step, device)[0] else StepsDiffer
        raise error(f"{text}: all ranks must resume from the same step, such as round.resume.step")
    if not found and highest != -lowest:
        raise _difference(step, same, digest, device)
    return bool(found)


def _difference(step: int, same: str, digest: int, device: torch.device) -> ValuesDiffer | PeerResultRejected:
    """Return this rank's exception for a mismatch of `same`. This is a collective call."""
    usual, count = _most_common(digest, device)
    encoded = same.encode()[:MAX_VALUE_BYTES] if digest == usual else b""
    theirs = bytes(maximum(list(encoded.ljust(MAX_VALUE_BYTES, b"\0")), device)).rstrip(b"\0").decode(errors="ignore")
    if digest == usual:
        return PeerResultRejected(f"a value checked with same=True differs on another rank in step {step}")
    text = f"step {step} has {same or 'nothing'} here, but {theirs or 'nothing'} on {counted(count, 'rank')}"
    return ValuesDiffer(f"{text}: values checked with same=True must be equal on all ranks")


def _most_common(number: int, device: torch.device) -> tuple[int, int]:
    """Return the number that most ranks have, and its count. In a tie, the lowest rank's number wins."""
    return Counter(each for (each,) in gather([number], device)).most_common(1)[0]


def maximum(numbers: list[int], device: torch.device) -> list[int]:
    """Return the element-wise maximum of `numbers` over all ranks."""
    if place()[1] == 1:
        return numbers
    device = collective_device(device)
    if device.type == "cpu":  # gloo's all_to_all takes one hop, and its all_reduce two passes around the ring
        sent = torch.tensor(numbers * place()[1], device=device)
        received = torch.empty_like(sent)
        dist.all_to_all_single(received, sent)  # pyright: ignore[reportUnknownMemberType]
        found = cast(list[int], received.tolist())  # pyright: ignore[reportUnknownMemberType]
        return [max(found[column :: len(numbers)]) for column in range(len(numbers))]
    tensor = torch.tensor(numbers, device="cpu").to(device, non_blocking=True)  # only reading the result waits
    dist.all_reduce(tensor, op=dist.ReduceOp.MAX)  # pyright: ignore[reportUnknownMemberType]
    # The wait may last until an abort. A copy to pageable memory would spend it inside the driver's copy call.
    return pinned_bytes(maximum, tensor.nbytes).view(tensor.dtype).copy_(tensor).tolist()


def gather(numbers: list[int], device: torch.device) -> list[list[int]]:
    """Return the `numbers` of each rank."""
    device = collective_device(device)
    rows = torch.empty(place()[1], len(numbers), dtype=torch.long, device=device)
    dist.all_gather(list(rows.unbind()), torch.tensor(numbers, device=device))  # pyright: ignore[reportUnknownMemberType]
    return cast(list[list[int]], rows.tolist())  # pyright: ignore[reportUnknownMemberType]


def place() -> tuple[int, int]:
    """Return the rank and the world size, or (0, 1) without a process group."""
    if not dist.is_available() or not dist.is_initialized():
        return 0, 1
    return dist.get_rank(), dist.get_world_size()

"""What the ranks of a round agree on after a run of a step, by one small collective."""

from collections import Counter
from dataclasses import dataclass
from typing import cast

import torch
import torch.distributed as dist
from xxhash import xxh3_64_intdigest

from ...protocol.errors import PerdureError
from ...protocol.host.text import counted
from .device import collective_device

TOLD_BYTES = 200
"""Of the values of a rank, in an error about them."""


@dataclass(frozen=True, slots=True)
class Greatest:
    """The greatest number that any rank has given, and the first and the last rank that gave it."""

    number: int
    first: int
    last: int

    @property
    def is_of_one(self) -> bool:
        return self.first == self.last


class StepsDiffer(PerdureError, RuntimeError):
    """This rank runs another step than most ranks of its round."""


class ValuesDiffer(PerdureError, RuntimeError):
    """What has to be the same on all ranks is something else on this one than on most."""


class PeerResultRejected(PerdureError, RuntimeError):
    """Another rank cannot go on with a result, so this one cannot either."""


def greatest(number: int, device: torch.device) -> Greatest:
    """Return the greatest `number` of all ranks. `device` is the device on which this rank computes."""
    rank, world_size = place()
    last_first = [number * world_size + rank, number * world_size + world_size - 1 - rank]
    last, first = _reduce(last_first, device)
    return Greatest(last // world_size, world_size - 1 - first % world_size, last % world_size)


def any_rank(flags: list[bool], device: torch.device) -> list[bool]:
    """Return, for each of `flags`, whether any rank has set it."""
    return [bool(each) for each in _reduce([int(flag) for flag in flags], device)]


def any_rank_in(step: int, here: bool, device: torch.device, same: str = "") -> bool:
    """Whether something is so on any rank, once all have run `step`.

    same: values in words, which all ranks must have alike unless the answer is True
    Ranks that differ from most raise StepsDiffer or ValuesDiffer, and the others then PeerResultRejected.
    """
    digest = xxh3_64_intdigest(same.encode()) >> 1
    found, last, first, highest, lowest = _reduce([int(here), step, -step, digest, -digest], device)
    if last != -first:
        text = f"ranks run different steps at the same time, from {-first} to {last}; this one is in step {step}"
        error = PeerResultRejected if step == _most_common(step, device)[0] else StepsDiffer
        raise error(f"{text}: all must begin after the same one, such as round.resume.step")
    if not found and highest != -lowest:
        raise _difference(step, same, digest, device)
    return bool(found)


def _difference(step: int, same: str, digest: int, device: torch.device) -> ValuesDiffer | PeerResultRejected:
    """Ask all ranks what they have."""
    usual, count = _most_common(digest, device)
    told = same.encode()[:TOLD_BYTES] if digest == usual else b""
    theirs = bytes(_reduce(list(told.ljust(TOLD_BYTES, b"\0")), device)).rstrip(b"\0").decode(errors="ignore")
    if digest == usual:
        return PeerResultRejected(f"another rank has other values in step {step}")
    text = f"step {step} has {same or 'nothing'} here, but {theirs or 'nothing'} on {counted(count, 'rank')}"
    return ValuesDiffer(f"{text}: what is checked with same=True must be the same on all")


def _most_common(number: int, device: torch.device) -> tuple[int, int]:
    """The number that most ranks have, and how many have it. In a tie that of the lowest rank counts."""
    return Counter(each for (each,) in _gather([number], device)).most_common(1)[0]


def _reduce(numbers: list[int], device: torch.device) -> list[int]:
    """The greatest of all ranks, for each."""
    if place()[1] == 1:
        return numbers
    device = collective_device(device)
    if device.type == "cpu":  # gloo goes round the ranks once to gather, and twice to reduce
        return [max(column) for column in zip(*_gather(numbers, device), strict=True)]
    tensor = torch.tensor(numbers, device=device)
    dist.all_reduce(tensor, op=dist.ReduceOp.MAX)  # pyright: ignore[reportUnknownMemberType]
    return cast(list[int], tensor.tolist())  # pyright: ignore[reportUnknownMemberType]


def _gather(numbers: list[int], device: torch.device) -> list[list[int]]:
    """Return the `numbers` of each rank."""
    device = collective_device(device)
    rows = torch.empty(place()[1], len(numbers), dtype=torch.long, device=device)
    dist.all_gather(list(rows.unbind()), torch.tensor(numbers, device=device))  # pyright: ignore[reportUnknownMemberType]
    return cast(list[list[int]], rows.tolist())  # pyright: ignore[reportUnknownMemberType]


def place() -> tuple[int, int]:
    """This rank, and how many there are."""
    if not dist.is_available() or not dist.is_initialized():
        return 0, 1
    return dist.get_rank(), dist.get_world_size()

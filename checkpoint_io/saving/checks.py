"""Is what ranks share out really the same on all of them? Looked for at every save, without a word between ranks.

Plain tensors of the same name are taken for the same tensor, since in data-parallel training they are, and each is
written by one rank. What is not the same is mostly small, and small ones are written by every rank anyway
(`kept_by_each`). Of the others each rank notes a check: a digest of a few blocks of it, one of them the first, the
others elsewhere at every save, the same places on all ranks. It goes into the rank's sidecar. Whoever publishes, and
whoever restores, compares: so a difference is found, if not at the first save then after some, and is told; from then
on each rank writes its own.

The whole of it cannot be compared: a rank that writes one of a hundred parts would read all hundred for that.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from ..state.flatten import Flat
from ..state.memory import view_of
from .copying import lies_plainly

KEPT_BYTES = 64 << 10
"""A plain tensor that is no larger is written by every rank that has it: generators' states, counters, offsets."""
BLOCK_BYTES = 4096
BLOCKS = 3


def kept_by_each(flat: Flat) -> frozenset[str]:
    """What every rank writes for itself: all values, and small plain tensors."""
    small = (
        fqn
        for fqn, tensor in flat.tensors.items()
        if fqn not in flat.local and tensor.numel() * tensor.itemsize <= KEPT_BYTES
    )
    return frozenset((*flat.values, *small))


class _Parts(NamedTuple):
    """Blocks of one tensor that have to be gathered: elsewhere than in plain CPU memory."""

    number: int
    blocks: list[Tensor]


def checks_of(tensors: Mapping[str, Tensor], names: Sequence[str], step: int) -> tuple[bytes, ...]:
    """The check of each name, as of `step`."""
    found: list[bytes] = [b""] * len(names)
    gathered: dict[torch.device, list[_Parts]] = {}
    with torch.no_grad():
        for number, fqn in enumerate(names):
            tensor = tensors[fqn].detach()
            starts = _starts(fqn, step, tensor.numel(), BLOCK_BYTES // tensor.itemsize)
            if tensor.is_cpu and lies_plainly(tensor):
                found[number] = _of_memory(tensor, starts)
            else:
                blocks = _blocks(tensor, starts)
                gathered.setdefault(tensor.device, []).append(_Parts(number, blocks))
        for parts in gathered.values():
            for number, check in _of_gathered(parts):
                found[number] = check
    return tuple(found)


def _starts(fqn: str, step: int, numel: int, block: int) -> list[int]:
    """First elements of the blocks."""
    last = max(numel - block, 0)
    seed = f"{fqn}\0{step}".encode(errors="surrogatepass")
    return [0, *(xxhash.xxh3_64_intdigest(seed, number) % (last + 1) for number in range(1, BLOCKS))]


def _of_memory(tensor: Tensor, starts: Iterable[int]) -> bytes:
    digest = xxhash.xxh3_64()
    memory, size = view_of(tensor), tensor.itemsize
    for start in starts:
        digest.update(memory[start * size : start * size + BLOCK_BYTES // size * size])
    return digest.digest()


def _blocks(tensor: Tensor, starts: Iterable[int]) -> list[Tensor]:
    """As bytes, on the device of the tensor."""
    numel, block = tensor.numel(), BLOCK_BYTES // tensor.itemsize
    flat = tensor.view(-1) if tensor.is_contiguous() else None
    found: list[Tensor] = []
    for start in starts:
        end = min(start + block, numel)
        if flat is not None:
            part = flat[start:end]
        else:
            part = tensor[torch.unravel_index(torch.arange(start, end, device=tensor.device), tensor.shape)]
        found.append(part.resolve_conj().resolve_neg().contiguous().view(torch.uint8))
    return found


def _of_gathered(parts: Sequence[_Parts]) -> Iterable[tuple[int, bytes]]:
    """One copy from the device for all of them."""
    here = torch.cat([block for each in parts for block in each.blocks]).cpu()
    at = 0
    for each in parts:
        length = sum(block.numel() for block in each.blocks)
        yield each.number, xxhash.xxh3_64_digest(view_of(here)[at : at + length])
        at += length

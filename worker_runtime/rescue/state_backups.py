"""The communication before each update: ranks send their *capsules* to replicas, and then pass the *gate*.

A capsule is the pickled part of a rank's snapshot: its random number generators, its loader's position and so on. Up to
HOLDERS replicas keep it in memory, on other nodes if possible. So it survives the death of the process and of its node.

The gate is one small collective of all ranks. A rank that has passed it knows that all ranks have complete gradients,
and that all capsules have arrived. After a fault, every survivor has therefore either finished the newest update that
any rank has begun, or can still run it.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from xxhash import xxh3_64_intdigest

from ..results.agreement import gather, maximum
from ..results.device import collective_device

HOLDERS = 2
CAPSULE_LIMIT = 4 << 20
"""The size in bytes above which a capsule is too expensive to send in every step."""
TAG = 0x70657264
"""Keeps gloo from matching capsules with the trainer's own messages."""

_HEADER = struct.Struct("<qqQQ")
"""The step, the capsule's length or -1 if it does not fit, the sender's fingerprint, and the capsule's checksum."""


class Replica(NamedTuple):
    """A rank, and a number that identifies its node."""

    rank: int
    node: int


class UpdateBarrierResult(NamedTuple):
    """What all ranks learn at the gate.

    first, last: the lowest and the highest step of any rank.
    nbytes: the size of the largest capsule.
    diverged: a rank's fingerprint differs from that of a replica.
    refused: a rank has found that a rescue would not be exact.
    """

    first: int
    last: int
    nbytes: int
    diverged: bool
    refused: bool


def holders_of(replicas: Sequence[Replica]) -> dict[int, list[int]]:
    """Return, for each of these replicas, the ranks that keep its capsule. They are on the next nodes if possible."""
    by_node: dict[int, list[int]] = {}
    for replica in replicas:
        by_node.setdefault(replica.node, []).append(replica.rank)
    nodes = list(by_node.values())
    holders: dict[int, list[int]] = {}
    for number, ranks in enumerate(nodes):
        others = [nodes[(number + ahead) % len(nodes)] for ahead in range(1, min(len(nodes), HOLDERS + 1))]
        for place, rank in enumerate(ranks):
            far = [other[place % len(other)] for other in others]
            near = [ranks[(place + ahead) % len(ranks)] for ahead in range(1, min(len(ranks), HOLDERS + 1))]
            holders[rank] = (far + near)[:HOLDERS]
    return holders


class BackupExchange:
    """One rank's replicas in a round, and the capsules that it keeps for them.

    replicas: the ranks with the same parameters, optimizer state and gradients, including this one.
    kept: the capsules of other ranks, by step and rank.
    """

    def __init__(self, rank: int, node: str, device: torch.device, check: Callable[[], None]) -> None:
        """check: raises an exception if the results of a collective are not valid, as after an abort of NCCL."""
        self._check = check
        self._own = Replica(rank, xxh3_64_intdigest(node.encode()) >> 1)
        self._device = device
        self._capacity = 0
        self._to: list[int] = []
        self._from: list[int] = []
        self.replicas = [self._own]
        self.kept: dict[int, dict[int, bytes]] = {}

    def find_replicas(self, identity: int, nbytes: int) -> None:
        """Find the ranks with the same `identity`. This is a collective call. nbytes: the size of the next capsule."""
        rows = gather([identity, self._own.node, nbytes], self._device)
        self._check()
        self._use([Replica(rank, node) for rank, (theirs, node, _) in enumerate(rows) if theirs == identity])
        self._grow(max(size for _, _, size in rows))

    def forget_replicas(self) -> None:
        self._use([self._own])

    def _use(self, replicas: list[Replica]) -> None:
        holders = holders_of(replicas)
        self.replicas, self._to = replicas, holders[self._own.rank]
        self._from = [rank for rank, ranks in holders.items() if self._own.rank in ranks]

    def _grow(self, nbytes: int) -> bool:
        """Make room for capsules of `nbytes` if that is allowed. Return whether the messages have grown."""
        if not self._capacity < nbytes <= CAPSULE_LIMIT:
            return False
        self._capacity = nbytes + nbytes // 4
        return True

    def pass_gate(self, step: int, capsule: bytes, fingerprint: int, *, refused: bool) -> UpdateBarrierResult:
        """Exchange the capsules of `step`, and wait for all ranks. This is a collective call."""
        while True:
            diverged = self._exchange(step, capsule, fingerprint)
            nbytes = len(capsule) if len(capsule) <= CAPSULE_LIMIT else 0
            first, last, *rest = maximum([-step, step, nbytes, diverged, refused], self._device)
            self._check()
            gate = UpdateBarrierResult(-first, last, rest[0], bool(rest[1]), bool(rest[2]))
            if not self._grow(gate.nbytes):
                return gate

    def _exchange(self, step: int, capsule: bytes, fingerprint: int) -> bool:
        """Send and receive capsules. Return whether a sender's fingerprint differs from this rank's."""
        if not self._to:
            return False
        fits = len(capsule) <= self._capacity
        message = bytearray(_HEADER.size + self._capacity)
        _HEADER.pack_into(message, 0, step, len(capsule) if fits else -1, fingerprint, xxh3_64_intdigest(capsule))
        if fits:
            message[_HEADER.size : _HEADER.size + len(capsule)] = capsule
        sent = torch.frombuffer(message, dtype=torch.uint8).to(collective_device(self._device))
        received = [torch.empty_like(sent) for _ in self._from]
        distributed: Any = dist
        pairs = zip(received, self._from, strict=True)
        operations = [distributed.P2POp(distributed.isend, sent, rank, tag=TAG) for rank in self._to]
        operations += [distributed.P2POp(distributed.irecv, tensor, rank, tag=TAG) for tensor, rank in pairs]
        for work in distributed.batch_isend_irecv(operations):
            work.wait()
        agree = [self._keep(step, *each, fingerprint) for each in zip(self._from, received, strict=True)]
        return not all(agree)

    def _keep(self, step: int, rank: int, message: Tensor, fingerprint: int) -> bool:
        """Keep a capsule if it is intact, which it need not be after an abort. Return whether the rank is a replica."""
        data = message.cpu().numpy().tobytes()
        their_step, length, their_fingerprint, checksum = _HEADER.unpack_from(data)
        capsule = data[_HEADER.size : _HEADER.size + length]
        if (their_step, their_fingerprint, checksum) == (step, fingerprint, xxh3_64_intdigest(capsule)):
            self.kept.setdefault(step, {})[rank] = capsule
        return their_fingerprint == fingerprint

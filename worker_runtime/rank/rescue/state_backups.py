"""Finds a rank's replicas, and exchanges *backups* with them after each step.

A backup is the pickled part of a rank's snapshot: its random number generators, its loader's position and so on. Up to
HOLDERS replicas keep it in memory, on other nodes if possible. So it survives the death of the process and of its node.
It is also the only evidence that a dead rank has finished the step.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from xxhash import xxh3_64_intdigest

from ....protocol.host.text import size
from ....protocol.reports.risk import Gap
from ...results.agreement import gather, maximum
from .backup_links import BACKUP_LIMIT, BackupLinks, StateBackup
from .replica_search import RankSummary, UpdateInputs, choose_comparison, reach_of
from .risk_reporter import RiskReporter

HOLDERS = 2


class Replica(NamedTuple):
    """A rank, and a number that identifies its node."""

    rank: int
    node: int


def holders_of(replicas: Sequence[Replica]) -> dict[int, list[int]]:
    """Return, for each of these replicas, the ranks that keep its backup. They are on the next nodes if possible."""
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
    """One rank's replicas in a round, and the backups that it keeps for them.

    replicas: the ranks with the same parameters, optimizer state and gradients, including this one.
    is_oversized: the latest backup was too large to send to them.
    """

    def __init__(
        self, rank: int, node: str, device: torch.device, check: Callable[[], None], risk: RiskReporter
    ) -> None:
        """check: raises an exception if the results of a collective are not valid, as after an abort of NCCL."""
        self._check = check
        self._risk = risk
        self._link_failure: str | None = None
        self.is_oversized = False
        self._own = Replica(rank, xxh3_64_intdigest(node.encode()) >> 1)
        self._device = device
        self._links = BackupLinks(rank, "")
        self._fingerprints: deque[tuple[int, int]] = deque(maxlen=2)
        """This rank's last steps, each with its fingerprint."""
        self.replicas = [self._own]

    @property
    def obstacle(self) -> str | None:
        """Why this rank's backups do not reach its replicas."""
        if self.is_oversized:
            return f"a rank's values and small tensors exceed {size(BACKUP_LIMIT)}"
        return self._link_failure

    def find_replicas(self, inputs: UpdateInputs, master_addr: str, secret: str) -> None:
        """Find the ranks with the same `inputs`, and connect to some. This is a collective call."""
        self.forget_replicas()
        self._links = BackupLinks(self._own.rank, secret)
        own = inputs.summary(self._own.node)
        rows = gather([*own, *self._links.listen(master_addr)], self._device)
        self._check()
        ranks = [RankSummary(*row[: len(own)]) for row in rows]
        self.replicas = [
            Replica(rank, other.node) for rank, other in enumerate(ranks) if other.identity == own.identity
        ]
        holders = holders_of(self.replicas)
        for holder in holders[self._own.rank]:
            try:
                self._links.connect(rows[holder][len(own) :])
            except OSError as error:
                self._link_failure = f"a rank cannot connect to its replica ({error}): allow TCP between the nodes"
            except ImportError as error:
                self._link_failure = f"a rank cannot encrypt its backups ({error}): install the package cryptography"
        self._compare(inputs, ranks)
        self._links.accept([rank for rank, ranks in holders.items() if self._own.rank in ranks])

    def _compare(self, inputs: UpdateInputs, ranks: Sequence[RankSummary]) -> None:
        """Report where the replicas are, or why a rank has none. Its collective is also the barrier before `accept`."""
        comparison = None
        if not self._risk.has_no_replicas:
            comparison = choose_comparison(ranks)
        hashes: list[int] = []
        if comparison is not None and comparison.peer == self._own.rank:
            hashes = inputs.hashes
        elif comparison is not None:
            hashes = [0] * ranks[comparison.peer].size
        _, *peer_hashes = maximum([0, *hashes], self._device)  # a collective needs at least one number
        self._check()
        causes: dict[Gap, str] = {}
        if comparison is not None and comparison.rank == self._own.rank:
            gap, cause = inputs.describe_difference(comparison, peer_hashes)
            causes[gap] = cause
        self._risk.note_replicas(reach_of(ranks), causes)

    def forget_replicas(self, why: str | None = None) -> None:
        self._link_failure = why
        self.close()
        self._links = BackupLinks(self._own.rank, "")
        self.replicas = [self._own]

    @property
    def is_outdated(self) -> bool:
        """Whether the replicas must be searched for again."""
        return self.has_diverged or self._links.is_broken

    def send(self, backup: StateBackup) -> None:
        """Another thread may call this during `is_outdated`, but during no other method."""
        self._fingerprints.append((backup.step, backup.fingerprint))
        self.is_oversized = len(backup.data) > BACKUP_LIMIT and len(self.replicas) > 1
        if not self.is_oversized:
            self._links.send(backup)

    @property
    def has_diverged(self) -> bool:
        return any(self._differs(backup) for _, backup in self._received())

    @property
    def senders(self) -> tuple[int, ...]:
        """The replicas that send their backups to this rank."""
        return tuple(self._links.received)

    def kept(self) -> dict[tuple[int, int], bytes]:
        """Return the data of other ranks' backups by rank and step, unless their tensors differed from this rank's."""
        return {(rank, each.step): each.data for rank, each in self._received() if not self._differs(each)}

    def close(self) -> None:
        """Stop sending and receiving. The backups that have arrived are kept."""
        self._links.close()

    def _received(self) -> list[tuple[int, StateBackup]]:
        return [(rank, each) for rank, backups in self._links.received.items() for each in backups.copy()]

    def _differs(self, backup: StateBackup) -> bool:
        return any(step == backup.step and own != backup.fingerprint for step, own in self._fingerprints.copy())

"""The incidents of a life: the defects of a node or a path, outages, and the bugs of the program.

A defect lasts until the job has left its node and the site has repaired it (`cluster.py`). An outage lasts from a
minute to half an hour. A new kind needs a subclass of `Incident`, or just a row in `INCIDENTS` or `BUGS`.

Which rank reports a fault, and when, is an assumption. The site tests and drains no node, so the job gets no help.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Mapping
from enum import Enum, IntEnum
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from perdure.protocol.checkpoints import SaveId, ShardFailure
from perdure.protocol.messages.controller_agent import ExitRecord
from perdure.protocol.reports.node_health import Damage, HealthFinding, Problem

from . import errors
from .cluster import ALLOCATION_SIZE, FULL_RATE, RANKS_PER_NODE, WORLD_SIZE, Node
from .errors import Error
from .rounds import FEWER_PORTS_SLOWDOWN, Failure, Round, Stage

if TYPE_CHECKING:
    from .life import Life

NCCL_ERROR_S = 30.0
"""How long InfiniBand retries before NCCL reports an error."""
OUTAGE_S = (60.0, 1800.0)
FULL_QUOTA_S = (1800.0, 3 * 3600.0)
"""A full quota lasts until somebody deletes files."""
STORE_PATIENCE_S = 33.0
"""How long a rank waits for the store before it reports a lost connection."""
NOTICE_S = 90.0
"""The most time that the job needs to notice that a node is lost, or that an outage is over."""
FLAP_INTERVAL_S = (60.0, 1200.0)
STRAGGLER_SLOWDOWN = 1.6
AILING_S = (1800.0, 6 * 3600.0)
"""How long a GPU that asks for a reset goes on working."""
EXTRA_WORK_S = (600.0, 3 * 3600.0)

NETWORK = "the network"
GPU_SETUP = "the set-up of the GPUs or of NCCL"
MOUNT = "a mount"

KILLED = ExitRecord(-signal.SIGKILL)
OUT_OF_MEMORY = ExitRecord(-signal.SIGKILL, oom=True)
CRASHED = ExitRecord(-signal.SIGSEGV, stderr="Fatal Python error: Segmentation fault")


class Harm(IntEnum):
    """What a node does to a training that has ranks there."""

    NONE = 0
    MINOR = 1
    SLOWS = 2
    RISKS = 3
    """The training advances, but loses steps sooner or later."""
    STOPS = 4


class Incident:
    """One occurrence of a kind of incident. The constructor draws its details."""

    kind = ""
    """Its name in `INCIDENTS` or `BUGS`."""
    node: Node | None = None
    """The node that has it, if it belongs to one."""
    harm = Harm.STOPS
    component = ""
    """What is broken, if other kinds of incident can break it too."""
    options: Mapping[str, object] = {}
    """The settings without which the job does nothing about it."""
    is_outage = False
    is_free = False
    """Whether `num_in_job_restarts` does not count the restart that it causes."""
    must_cost_no_restart = False
    must_cost_no_requeue = False
    write_error: tuple[ShardFailure, str] | None = None
    """What a write to `save` gets, on its node or on all."""
    slowdown = 1.0
    began_at = math.inf
    ends_at = math.inf

    def __init__(self, chance: Random) -> None:
        self.chance = chance
        self.position = chance.randrange(ALLOCATION_SIZE)
        """The node's position among those of the job. The last one is usually the spare."""
        self.index = chance.randrange(RANKS_PER_NODE)
        """The GPU or the rank of the node, if the incident concerns only one."""
        self.strikes = 0
        """The number of rounds that it has ended."""
        self.cost_s = 0.0
        """The time that the training has lost to it."""

    def __repr__(self) -> str:
        return self.kind if self.node is None else f"{self.kind} on {self.node}"

    def begin(self, life: Life, node: Node) -> None:
        """Begin now. `node` is one of the job's, which may be the spare."""
        self.node = node
        node.defects.append(self)

    def failure(self, round: Round) -> Failure | None:
        """Return what the incident does at the round's stage. A defect is asked only if its node has ranks."""
        return None

    def stalls(self, node: Node) -> bool:
        """Whether the node's calls to the shared file system block until `ends_at`."""
        return False

    def interrupts(self, node: Node) -> bool:
        """Whether the job learns of it without any rank's help, and ends a round that has ranks on the node."""
        return False

    def denies_context(self, index: int) -> bool:
        """Whether a new process gets no context on this GPU of the node."""
        return False

    def breaks_nccl(self, node: Node) -> bool:
        """Whether NCCL's set-up fails on the node, with an error that is not of the network."""
        return False

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        """Whether new processes on these two nodes cannot exchange data over `rail`, although it has active ports."""
        return False

    def overlaps(self, outage: Incident) -> bool:
        """Whether this incident, which has begun before the end of a brief `outage`, adds to what the job sees."""
        return False

    def slow_ranks(self, round: Round) -> list[int]:
        """Return the ranks whose own work takes `slowdown` times as long. A slow network shows on no rank."""
        return []

    def implicates(self, node: Node) -> bool:
        """Whether the failures in the present attempt would look the same if this healthy node were the cause."""
        return False

    def own_rank(self, round: Round) -> int:
        return round.ranks_on(self.node)[self.index]


# ---- the defects of a node ----------------------------------------------------------------------------------------


class SetupDefect(Incident):
    """The node's new processes raise `error` at `stage`. The running ones work until the next restart.

    That is the time limit, or in half of the cases the kill of a rank on the same node.
    """

    def __init__(self, chance: Random, stage: Stage, error: Error, component: str) -> None:
        super().__init__(chance)
        self.component = component
        self._stage = stage
        self._error = error
        self._delay_s = NCCL_ERROR_S if component == NETWORK else 1.0
        self._kills = chance.random() < 0.5

    def failure(self, round: Round) -> Failure | None:
        if round.stage is Stage.STEP and self._kills:
            self._kills = False
            return Failure(killed={self.own_rank(round): KILLED})
        if round.stage is self._stage:
            return Failure(self._delay_s, dict.fromkeys(round.ranks_on(self.node), self._error))
        return None

    def denies_context(self, index: int) -> bool:
        return self._stage is Stage.DEVICE

    def breaks_nccl(self, node: Node) -> bool:
        return node is self.node and self.component == GPU_SETUP

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        return self.component == NETWORK


class MissingMounts(Incident):
    """Two or three nodes lose the mount of the code at once, which their next processes notice."""

    def begin(self, life: Life, node: Node) -> None:
        others = [other for other in life.scheduler.allocation if other is not node and not other.is_down]
        self.node = node
        self._nodes = [node, *self.chance.sample(others, self.chance.choice((1, 2)))]
        for each in self._nodes:
            each.defects.append(self)

    def failure(self, round: Round) -> Failure | None:
        if round.stage is not Stage.IMPORT:
            return None
        lacking = [node for node in self._nodes if self in node.defects]
        return Failure(raised=dict.fromkeys(round.ranks_on(*lacking), errors.NO_MODULE))


class StaleMount(Incident):
    """The node's mount of the data is stale, for the running loaders and for new processes."""

    component = MOUNT

    def failure(self, round: Round) -> Failure | None:
        ranks = round.ranks_on(self.node)
        if round.stage is Stage.STEP:
            return Failure(raised=dict.fromkeys(ranks, errors.loader_error(errors.STALE_HANDLE)))
        if round.stage is Stage.DATASET:
            return Failure(raised=dict.fromkeys(ranks, errors.dataset_error(errors.STALE_HANDLE)))
        return None


class ReadOnlyMount(Incident):
    """The node's mount of `save` has turned read-only. Its ranks train on, but their saves fail."""

    harm = Harm.RISKS
    is_free = True
    write_error = (ShardFailure.REFUSED, "EROFS: Read-only file system")


class BrokenGpu(Incident):
    """A GPU has an Xid, which NVML shows. Its rank gets `error`, and a new process gets no context."""

    def __init__(self, chance: Random, xid: int, damage: Damage, error: Error) -> None:
        super().__init__(chance)
        self._finding = HealthFinding(Problem.BROKEN_GPU, f"GPU {self.index} had Xid {xid}", self.index, damage)
        self._error = error

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        node.gpu_findings.append(self._finding)

    def failure(self, round: Round) -> Failure | None:
        if round.stage is Stage.IMPORT:
            return None
        error = errors.NO_DEVICE if round.stage is Stage.DEVICE else self._error
        return Failure(raised={self.own_rank(round): error})

    def denies_context(self, index: int) -> bool:
        return index == self.index and self.harm is Harm.STOPS

    def interrupts(self, node: Node) -> bool:
        return node is self.node and self.harm is Harm.STOPS


class AilingGpu(BrokenGpu):
    """A GPU asks for a reset. It works for some hours, and then falls off the bus."""

    harm = Harm.RISKS

    def __init__(self, chance: Random) -> None:
        super().__init__(chance, 79, Damage.FATAL, errors.LAUNCH_FAILURE)
        self._request = HealthFinding(Problem.BROKEN_GPU, f"GPU {self.index} needs a reset", self.index)
        self._works_s = chance.uniform(*AILING_S)

    def begin(self, life: Life, node: Node) -> None:
        Incident.begin(self, life, node)
        node.gpu_findings.append(self._request)
        self._fails_at = life.clock.now + self._works_s

    def failure(self, round: Round) -> Failure | None:
        if round.clock.now < self._fails_at:
            round.clock.at(self._fails_at, round.life.strike)
            return None
        if self.harm is Harm.RISKS:
            self.harm = Harm.STOPS
            self.node.gpu_findings.remove(self._request)
            self.node.gpu_findings.append(self._finding)
        return super().failure(round)


class PendingRemapping(Incident):
    """A GPU has a row of memory that its next reset replaces. It keeps working."""

    harm = Harm.MINOR
    options = {"preventive_moves": "all"}

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        text = f"GPU {self.index} has a pending row remapping"
        node.gpu_findings.append(HealthFinding(Problem.MINOR, text, self.index))


class SlowGpu(Incident):
    """A GPU is throttled, and no check shows that."""

    harm = Harm.SLOWS
    slowdown = STRAGGLER_SLOWDOWN

    def slow_ranks(self, round: Round) -> list[int]:
        return [self.own_rank(round)]


class FailingRank(Incident):
    """One rank of the node raises an error, dies or, with neither, hangs. It does so whenever it runs a step."""

    def __init__(self, chance: Random, error: Error | None = None, exit: ExitRecord | None = None) -> None:
        super().__init__(chance)
        self.error = error
        self.exit = exit

    def failure(self, round: Round) -> Failure | None:
        if round.stage not in (Stage.FIRST_STEP, Stage.STEP):
            return None
        return _failure_of([self.own_rank(round)], self.error, self.exit)


class PassingFault(FailingRank):
    """The same, but only once."""

    harm = Harm.NONE

    def failure(self, round: Round) -> Failure | None:
        failure = super().failure(round)
        if failure is not None:
            self.node.defects.remove(self)
        return failure


class StuckRank(FailingRank):
    """One rank of the node hangs in the GPU's driver, in the state D, and cannot be killed."""

    def failure(self, round: Round) -> Failure | None:
        failure = super().failure(round)
        if failure is not None:
            failure.is_stuck = True
        return failure


class LostNode(Incident):
    """The node loses its power. Its neighbour reports that before the controller misses its heartbeats."""

    is_free = True

    def begin(self, life: Life, node: Node) -> None:
        node = self._choose(life, node)
        super().begin(life, node)
        life.attempt.lose(node)

    def _choose(self, life: Life, node: Node) -> Node:
        controllers_node = life.attempt.controller.node
        others = (other for other in (node, *life.scheduler.allocation) if other is not controllers_node)
        return next(other for other in others if not other.is_down)

    def interrupts(self, node: Node) -> bool:
        return node is self.node

    def overlaps(self, outage: Incident) -> bool:
        return self.began_at > outage.began_at - NOTICE_S

    def failure(self, round: Round) -> Failure | None:
        sender = _sender_to(round, self.node)
        return Failure(NCCL_ERROR_S, {round.ranks_on(sender)[self.index]: errors.retries_exceeded(self.node.address)})


class LostController(LostNode):
    """The same for the node of the controller, or for any node while the job has none."""

    def _choose(self, life: Life, node: Node) -> Node:
        controller = life.attempt.controller
        return controller.node if controller.is_alive else node


def _failure_of(ranks: list[int], error: Error | None, exit: ExitRecord | None) -> Failure:
    if error is not None:
        return Failure(raised=dict.fromkeys(ranks, error))
    if exit is not None:
        return Failure(killed=dict.fromkeys(ranks, exit))
    return Failure(hung=tuple(ranks))


# ---- ports and paths ----------------------------------------------------------------------------------------------


class Reporter(Enum):
    """Which end of a bad link gets an error before the round is aborted."""

    SENDER = "the node that sends to the bad one"
    BOTH = "both ends"
    IN_TURNS = "one end, and in the next round the other"
    NOBODY = "all ranks hang in one collective"


def _sender_to(round: Round, node: Node) -> Node:
    nodes = round.nodes
    return nodes[nodes.index(node) - 1]


def _without_address(_: str) -> Error:
    return errors.retries_exceeded(None)


class BadLink(Incident):
    """The node receives nothing over one rail. NCCL connects that rail in the set-up, or only in the first step.

    error_of: returns the error of a new process, given its peer's address.
    """

    component = NETWORK

    def __init__(self, chance: Random, reporter: Reporter, error_of: Callable[[str], Error]) -> None:
        super().__init__(chance)
        self._reporter = reporter
        self._error_of = error_of
        self._stage = chance.choice((Stage.CONNECT, Stage.FIRST_STEP))
        self._turn = chance.randrange(2)

    def failure(self, round: Round) -> Failure | None:
        if round.stage not in (self._stage, Stage.FIRST_STEP, Stage.STEP):
            return None
        return self._between(round, _sender_to(round, self.node))

    def _between(self, round: Round, sender: Node) -> Failure:
        self._turn += 1
        ends = [(sender, self.node), (self.node, sender)]
        reporting = {
            Reporter.SENDER: ends[:1],
            Reporter.BOTH: ends,
            Reporter.IN_TURNS: [ends[self._turn % 2]],
            Reporter.NOBODY: [],
        }[self._reporter]
        raised = {round.ranks_on(end)[self.index]: self._error_of(peer.address) for end, peer in reporting}
        return Failure(NCCL_ERROR_S, raised)


class BadPath(BadLink):
    """A bad cable, switch port or route behind an active port. It affects all senders, or only one."""

    def __init__(self, chance: Random, reporter: Reporter, error_of: Callable[[str], Error]) -> None:
        super().__init__(chance, reporter, error_of)
        self._has_one_sender = chance.random() < 0.25
        self._sender: Node | None = None
        self._senders: dict[Node, int] = {}
        """The other end of each failure, with the number of its attempt."""
        self._attempt = 0

    def _between(self, round: Round, sender: Node) -> Failure | None:
        if self._has_one_sender:
            sender = self._sender = self._sender or sender
        if sender not in round.nodes:
            return None
        self._attempt = self._senders[sender] = round.attempt.number
        return super()._between(round, sender)

    def implicates(self, node: Node) -> bool:
        return self._senders.get(node) == self._attempt

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        return rail == self.index and (not self._has_one_sender or self._sender in nodes)


class DeadPort(BadLink):
    """The port goes down. That ends the round, and new processes use the node's other port."""

    harm = Harm.SLOWS

    def __init__(self, chance: Random) -> None:
        super().__init__(chance, chance.choice(list(Reporter)), errors.retries_exceeded)

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        node.ports[self.index].go_down(self)

    def failure(self, round: Round) -> Failure | None:
        if self.node.ports[self.index] in round.skipped_ports:
            return None
        return super().failure(round)


class DeadPorts(DeadPort):
    """All ports of the node go down, so its new processes fail too."""

    harm = Harm.STOPS

    def begin(self, life: Life, node: Node) -> None:
        Incident.begin(self, life, node)
        for port in node.ports:
            port.go_down(self)

    def failure(self, round: Round) -> Failure | None:
        return BadLink.failure(self, round)


class FlappingPort(BadLink):
    """The port goes down at intervals, and is up again when the round has failed."""

    harm = Harm.RISKS

    def __init__(self, chance: Random) -> None:
        super().__init__(chance, Reporter.BOTH, errors.retries_exceeded)
        self._interval_s = chance.uniform(*FLAP_INTERVAL_S)

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        port = node.ports[self.index]
        port.flaps_since = life.clock.now
        port.flap_interval_s = self._interval_s

    def failure(self, round: Round) -> Failure | None:
        if round.stage not in (Stage.FIRST_STEP, Stage.STEP):
            return None
        port = self.node.ports[self.index]
        now = round.clock.now
        flaps = port.count_flaps(now)
        if flaps > port.count_flaps(now - 0.001):
            return super().failure(round)
        round.clock.at(port.flaps_since + flaps * port.flap_interval_s, round.life.strike)
        return None


class DegradedPort(Incident):
    """The port has a quarter of its rate, which slows every step."""

    harm = Harm.SLOWS
    slowdown = FEWER_PORTS_SLOWDOWN

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        node.ports[self.index].rate = FULL_RATE // 4


# ---- outages ------------------------------------------------------------------------------------------------------


class Outage(Incident):
    """A fault of many nodes that ends by itself."""

    is_outage = True

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self.lasts_s = chance.uniform(*OUTAGE_S)

    def __repr__(self) -> str:
        return f"{self.kind} for {self.lasts_s:.0f} s"

    def begin(self, life: Life, node: Node) -> None:
        self.ends_at = life.clock.now + self.lasts_s
        life.site_incidents.append(self)

    def overlaps(self, outage: Incident) -> bool:
        return isinstance(self, type(outage)) and self.ends_at > outage.began_at - NOTICE_S


class FabricOutage(Outage):
    """A spine switch reboots. The ports stay active, and each node gets an error about its neighbour.

    most_reporters: if set, the round is aborted before more nodes than this have the error. Each round has others.
    """

    def __init__(self, chance: Random, most_reporters: int | None = None) -> None:
        super().__init__(chance)
        self._most_reporters = most_reporters

    def failure(self, round: Round) -> Failure | None:
        if round.stage not in (Stage.CONNECT, Stage.FIRST_STEP, Stage.STEP):
            return None
        peers = self._unreachable(round)
        if not peers:
            return None
        if self._most_reporters is not None:
            peers = self.chance.sample(peers, self.chance.randint(1, self._most_reporters))
        raised = {}
        for peer in peers:
            error = errors.retries_exceeded(peer.address)
            if round.stage is Stage.CONNECT:
                error = errors.QUEUE_PAIR_TIMEOUT
            raised |= dict.fromkeys(round.ranks_on(_sender_to(round, peer)), error)
        return Failure(NCCL_ERROR_S, raised)

    def _unreachable(self, round: Round) -> list[Node]:
        return round.nodes

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        return True


class LeafOutage(FabricOutage):
    """The leaf switch of one rail reboots, so one port of every node is down meanwhile. New processes skip it."""

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        for each in life.scheduler.pool:
            each.ports[self.index].go_down(self)

    def _unreachable(self, round: Round) -> list[Node]:
        down = [node for node in round.nodes if node.ports[self.index] in node.inactive_ports(round.clock.now)]
        return [node for node in down if node.ports[self.index] not in round.skipped_ports]

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        return False


class SilentOutage(Outage):
    """The fabric delivers nothing and reports no error, so all ranks wait in the same collective."""

    def failure(self, round: Round) -> Failure | None:
        return Failure() if round.stage in (Stage.CONNECT, Stage.FIRST_STEP, Stage.STEP) else None

    def blocks_path(self, nodes: list[Node], rail: int) -> bool:
        return True


class ImexOutage(Outage):
    """The IMEX daemons of several nodes fail, which breaks NVLink between them."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._error = chance.choice((errors.NO_IMEX, errors.NO_IMEX_HANDLE))
        self._nodes: list[Node] = []
        self._failing: set[Node] = set()
        """Those of them that have had the error in `_attempt`. One of them may sit out its last round."""
        self._attempt = 0
        """The number of the last attempt in which a round has failed."""

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        self._nodes = life.scheduler.allocation[: self.chance.choice((4, 8, 17))]

    def implicates(self, node: Node) -> bool:
        """After a requeue, the job may have only one or two of the nodes. Their own daemons fail, as in a defect."""
        return node in self._failing and len(self._failing) <= 2

    def breaks_nccl(self, node: Node) -> bool:
        return node in self._nodes

    def failure(self, round: Round) -> Failure | None:
        ranks = round.ranks_on(*self._nodes)
        if not ranks or round.stage not in (Stage.CONNECT, Stage.STEP):
            return None
        if round.attempt.number != self._attempt:
            self._attempt = round.attempt.number
            self._failing.clear()
        self._failing.update(node for node in round.nodes if node in self._nodes)
        error = self._error if round.stage is Stage.CONNECT else errors.NO_IMEX_HANDLE
        return Failure(raised=dict.fromkeys(ranks, error))


class FileServerOutage(Outage):
    """The server of the data returns errors. With `has_checkpoints`, it also serves `save`.

    New processes fail when they read their first batch after the restore, or earlier when they open the dataset. There
    rank 0 may fail alone, because Megatron lets it go first.
    """

    def __init__(self, chance: Random, *, has_checkpoints: bool) -> None:
        super().__init__(chance)
        self._has_checkpoints = has_checkpoints
        self._reason = chance.choice(errors.SERVER_ERRORS)
        self._ranks_that_open = chance.choice((0, 1, WORLD_SIZE))
        self._failing: dict[int, set[Node]] = {}
        """The nodes that have had the error, by the number of the attempt."""

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        if self._has_checkpoints:
            life.storage.error = self._reason
            life.storage.returns_at = self.ends_at

    def implicates(self, node: Node) -> bool:
        """If only rank 0 has had the error, and on one node, that may have a stale mount."""
        return self._failing[max(self._failing)] == {node}

    def failure(self, round: Round) -> Failure | None:
        failure = self._failure(round)
        if failure is not None:
            nodes = self._failing.setdefault(round.attempt.number, set())
            nodes.update(round.agents[rank].node for rank in failure.raised)
        return failure

    def _failure(self, round: Round) -> Failure | None:
        ranks = range(round.size)
        if round.stage is Stage.DATASET and self._ranks_that_open:
            return Failure(raised=dict.fromkeys(range(self._ranks_that_open), errors.dataset_error(self._reason)))
        patience_s = round.attempt.settings.save_timeout
        if round.stage is Stage.RESTORE and round.life.storage_wait_s(round) > patience_s:
            error = errors.restore_error(round.first_step, self._reason, can_read_other=False)
            return Failure(patience_s, dict.fromkeys(ranks, error))
        if round.stage in (Stage.FIRST_STEP, Stage.STEP):
            return Failure(raised=dict.fromkeys(ranks, errors.loader_error(self._reason)))
        return None


def _brief_or_long_s(chance: Random) -> float:
    """Draw the length of an outage so that about half of them end within five or six minutes."""
    return math.exp(chance.uniform(*map(math.log, OUTAGE_S)))


class StalledFileSystem(Outage):
    """The shared file system answers no node, as during a failover. The ranks block in their next read, and go on."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self.lasts_s = _brief_or_long_s(chance)

    @property
    def must_cost_no_restart(self) -> bool:
        return self.lasts_s <= 480.0

    def stalls(self, node: Node) -> bool:
        return True

    def failure(self, round: Round) -> Failure | None:
        ranks = round.ranks_on(*filter(self.stalls, round.nodes))
        if not ranks or round.stage in (Stage.DEVICE, Stage.CONNECT):
            return None
        return Failure(hung=tuple(ranks), lasts_until=self.ends_at)


class StalledClient(StalledFileSystem):
    """The same on one node."""

    must_cost_no_restart = False

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        self.node = node

    def stalls(self, node: Node) -> bool:
        return node is self.node


class EthernetOutage(Outage):
    """A rack's Ethernet switch reboots, so its nodes go silent within seconds of each other. NCCL's fabric works.

    The controller is in that rack in a quarter of the cases, and all other nodes are then silent for it. The ranks need
    the store for their next local checkpoint, and for a set-up.
    """

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self.lasts_s = _brief_or_long_s(chance)
        self._count = chance.choice((2, 2, 4, 8))
        self._has_controller = chance.random() < 0.25
        self._nodes: list[Node] = []

    @property
    def must_cost_no_requeue(self) -> bool:
        return self.lasts_s <= 300.0

    @property
    def is_free(self) -> bool:
        return self.must_cost_no_requeue

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        controllers_node = life.attempt.controller.node
        others = [other for other in life.scheduler.allocation if other is not controllers_node and not other.is_down]
        first = self.position % (len(others) - self._count + 1)
        self._nodes = others[first : first + self._count]
        if self._has_controller:
            self._nodes = others[self._count - 1 :]
        life.attempt.cut_off(self._nodes, self.ends_at)

    def interrupts(self, node: Node) -> bool:
        return node in self._nodes

    def failure(self, round: Round) -> Failure | None:
        ranks = round.ranks_on(*self._nodes)
        if not ranks:
            return None
        return Failure(STORE_PATIENCE_S, dict.fromkeys(ranks, errors.STORE_LOST))


class FullQuota(Outage):
    """Every write to `save` fails for lack of space. The ranks train on."""

    write_error = (ShardFailure.NO_SPACE, "EDQUOT: Disk quota exceeded")
    must_cost_no_restart = True

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self.lasts_s = chance.uniform(*FULL_QUOTA_S)


# ---- other faults of the site -------------------------------------------------------------------------------------


class ClockJump(Incident):
    """The site's time of day jumps by up to a day, in either direction."""

    def begin(self, life: Life, node: Node) -> None:
        life.epoch += self.chance.uniform(-86_400.0, 86_400.0)


class UnreadableCheckpoint(Incident):
    """No outage, although its error is the same: a shard of the next checkpoint that is read is on a failed disk."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._rank = chance.randrange(WORLD_SIZE)
        self._save: SaveId | None = None

    def begin(self, life: Life, node: Node) -> None:
        life.site_incidents.append(self)

    def failure(self, round: Round) -> Failure | None:
        if round.stage is not Stage.RESTORE or round.resume is None or round.resume.local:
            return None
        self._save = self._save or round.resume.save
        round.life.storage.unreadable.add(self._save)
        if round.resume.save != self._save:
            return None
        error = errors.restore_error(round.first_step, errors.SERVER_ERRORS[0], can_read_other=True)
        return Failure(round.attempt.settings.save_timeout, {self._rank: error})


# ---- the program --------------------------------------------------------------------------------------------------


class ExtraWork(Incident):
    """For up to three hours, the data gives one rank more work, on whichever node it runs."""

    slowdown = STRAGGLER_SLOWDOWN

    def begin(self, life: Life, node: Node) -> None:
        self.ends_at = life.clock.now + self.chance.uniform(*EXTRA_WORK_S)
        self._rank = self.chance.randrange(WORLD_SIZE)
        life.site_incidents.append(self)

    def slow_ranks(self, round: Round) -> list[int]:
        return [self._rank]


class Bug(Incident):
    """In step `step`, `count` ranks raise an error, die or, with neither, hang. That happens on any nodes."""

    ends_a_step = True
    _most_implicated = 1

    def __init__(self, chance: Random, count: int, error: Error | None = None, exit: ExitRecord | None = None) -> None:
        super().__init__(chance)
        self.step = 0
        self.error = error
        self.exit = exit
        self._ranks = chance.sample(range(WORLD_SIZE), count)
        self._nodes: dict[Node, int] = {}
        """The nodes on which it has struck, each with the number of the last such attempt."""

    def __repr__(self) -> str:
        return f"{self.kind} in step {self.step}"

    def failure(self, round: Round) -> Failure | None:
        self._nodes |= {round.agents[rank].node: round.attempt.number for rank in self._ranks}
        return _failure_of(self._ranks, self.error, self.exit)

    def implicates(self, node: Node) -> bool:
        """Only another node can show that the node of a single rank is not the cause."""
        attempt = max(self._nodes.values())
        nodes = [each for each in self._nodes if self._nodes[each] == attempt]
        return len(self._ranks) == 1 and node in nodes and len(nodes) <= self._most_implicated


class ImportBug(Bug):
    """Once the training has reached `step`, a module that one rank imports is removed from the environment."""

    ends_a_step = False
    _most_implicated = 2
    """A mount often fails on several nodes at once, so the spare proves nothing."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance, 1, errors.NO_MODULE)

    def failure(self, round: Round) -> Failure | None:
        if round.stage is not Stage.IMPORT or round.life.furthest_step < self.step:
            return None
        return super().failure(round)


# ---- the catalogue ------------------------------------------------------------------------------------------------

INCIDENTS: dict[str, Callable[[Random], Incident]] = {
    "dead port": DeadPort,
    "all ports of a node are dead": DeadPorts,
    "flapping port": FlappingPort,
    "degraded port": DegradedPort,
    "bad path, both ends report": partial(BadPath, reporter=Reporter.BOTH, error_of=errors.retries_exceeded),
    "bad path, both ends report no peer": partial(BadPath, reporter=Reporter.BOTH, error_of=_without_address),
    "bad path, the ends take turns": partial(BadPath, reporter=Reporter.IN_TURNS, error_of=errors.retries_exceeded),
    "bad path, the ends take turns and name no peer": partial(
        BadPath, reporter=Reporter.IN_TURNS, error_of=_without_address
    ),
    "bad path, the sender reports": partial(BadPath, reporter=Reporter.SENDER, error_of=errors.retries_exceeded),
    "bad path, the sender reports no peer": partial(BadPath, reporter=Reporter.SENDER, error_of=_without_address),
    "bad path, all ranks hang": partial(BadPath, reporter=Reporter.NOBODY, error_of=_without_address),
    "both ends time out in ibv_modify_qp": partial(
        BadPath, reporter=Reporter.BOTH, error_of=lambda _: errors.QUEUE_PAIR_TIMEOUT
    ),
    "the peer has no route to a node": partial(BadPath, reporter=Reporter.SENDER, error_of=errors.no_route),
    "a node has no route": partial(
        SetupDefect, stage=Stage.CONNECT, error=errors.no_route("10.1.0.1"), component=NETWORK
    ),
    "a node's connection times out": partial(
        SetupDefect, stage=Stage.CONNECT, error=errors.STORE_TIMEOUT, component=NETWORK
    ),
    "a node has no socket interface": partial(
        SetupDefect, stage=Stage.CONNECT, error=errors.NO_SOCKET_INTERFACE, component=GPU_SETUP
    ),
    "a node has no IMEX": partial(SetupDefect, stage=Stage.CONNECT, error=errors.NO_IMEX, component=GPU_SETUP),
    "a node has error 802": partial(SetupDefect, stage=Stage.DEVICE, error=errors.ERROR_802, component=GPU_SETUP),
    "a node lacks the mount of the code": partial(
        SetupDefect, stage=Stage.IMPORT, error=errors.NO_MODULE, component=MOUNT
    ),
    "several nodes lack the mount of the code": MissingMounts,
    "a node lacks the mount of the data": partial(
        SetupDefect, stage=Stage.DATASET, error=errors.NO_DATA, component=MOUNT
    ),
    "a node has a stale file handle": StaleMount,
    "a node runs out of host memory": partial(FailingRank, exit=OUT_OF_MEMORY),
    "outage of the fabric": FabricOutage,
    "outage of the fabric, a few nodes report": partial(FabricOutage, most_reporters=3),
    "outage of the fabric, the ports go down": LeafOutage,
    "outage of the fabric, all ranks hang": SilentOutage,
    "outage of IMEX on many nodes": ImexOutage,
    "outage of the data's file server": partial(FileServerOutage, has_checkpoints=False),
    "outage of the file server, with checkpoints": partial(FileServerOutage, has_checkpoints=True),
    "the file system stalls": StalledFileSystem,
    "the file system stalls on one node": StalledClient,
    "a node cannot write checkpoints": ReadOnlyMount,
    "several nodes go silent": EthernetOutage,
    "the quota is full": FullQuota,
    "one checkpoint is unreadable": UnreadableCheckpoint,
    "the clock jumps": ClockJump,
    "Xid 79": partial(BrokenGpu, xid=79, damage=Damage.FATAL, error=errors.LAUNCH_FAILURE),
    "uncorrectable ECC error": partial(BrokenGpu, xid=48, damage=Damage.MEMORY, error=errors.ECC_ERROR),
    "a GPU asks for a reset": AilingGpu,
    "a GPU has a pending row remapping": PendingRemapping,
    "a GPU is slow": SlowGpu,
    "a rank has more work": ExtraWork,
    "the script raises an error on one node": partial(FailingRank, error=errors.OWN_ERROR),
    "another process fills a GPU": partial(FailingRank, error=errors.FILLED_GPU),
    "a node's rank keeps hanging": FailingRank,
    "a node's rank cannot be killed": StuckRank,
    "lost node": LostNode,
    "the controller's node is lost": LostController,
    "a rank is killed once": partial(PassingFault, exit=KILLED),
    "a rank hangs once": PassingFault,
}

BUGS: dict[str, Callable[[Random], Bug]] = {
    "bug: ValueError on one rank": partial(Bug, count=1, error=errors.BAD_SAMPLE),
    "bug: KeyError on one rank": partial(Bug, count=1, error=errors.KEY_ERROR),
    "bug: RuntimeError on one rank": partial(Bug, count=1, error=errors.OWN_ERROR),
    "bug: RuntimeError on all ranks": partial(Bug, count=WORLD_SIZE, error=errors.SHAPE_ERROR),
    "bug: TypeError on all ranks": partial(Bug, count=WORLD_SIZE, error=errors.TYPE_ERROR),
    "bug: device-side assert": partial(Bug, count=1, error=errors.DEVICE_SIDE_ASSERT),
    "bug: crash of one rank": partial(Bug, count=1, exit=CRASHED),
    "bug: several ranks run out of host memory": partial(Bug, count=3, exit=OUT_OF_MEMORY),
    "bug: an import fails on one rank": ImportBug,
    "bug: hang of one rank": partial(Bug, count=1),
    "bug: all ranks hang in one collective": partial(Bug, count=0),
}


def draw(kind: str, chance: Random) -> Incident:
    """Return an incident of this kind, whose later choices do not depend on what the job does."""
    incident = (INCIDENTS | BUGS)[kind](Random(chance.getrandbits(32)))
    incident.kind = kind
    return incident

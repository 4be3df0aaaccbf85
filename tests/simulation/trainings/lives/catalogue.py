"""The incidents of a life: the defects of a node or a path, outages, and the bugs of the program.

A defect lasts until the job has left its node and the site has repaired it (`cluster.py`). An outage lasts from a
minute to half an hour. A new kind needs a subclass of `Incident`, or just a row in `INCIDENTS` or `BUGS`.

Which rank reports a fault, and when, is an assumption. So is one action of the site: it tests a job's nodes after each
failed attempt, and drains those with a *hidden* defect. It drains no other node, except one that is lost. Two kinds of
defect are hidden, because a job cannot leave them while the scheduler hands it the same nodes:

1. A bad path with clean ports, if neither the failing ranks nor their errors lead to its node. The site finds it at
   the first or second test.
2. A defect of a spare or of its path, if it has ended at most one round before the spare takes the ranks of a node
   with a defect of the same `component`. The failure then seems to follow the ranks, as a bug would. The site finds
   the spare's defect at the first test.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from enum import Enum
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from perdure.protocol.checkpoints import SaveId, ShardFailure
from perdure.protocol.messages.controller_agent import ExitRecord
from perdure.protocol.reports.node_health import Damage, HealthFinding, Problem

from . import errors
from .cluster import ALLOCATION_SIZE, FULL_RATE, RANKS_PER_NODE, WORLD_SIZE, Node
from .errors import Error
from .rounds import Failure, Round, Stage

if TYPE_CHECKING:
    from .life import Life

NCCL_ERROR_S = 30.0
"""How long InfiniBand retries before NCCL reports an error."""
OUTAGE_S = (60.0, 1800.0)
FULL_QUOTA_S = (1800.0, 3 * 3600.0)
"""A full quota lasts until somebody deletes files."""
STORE_PATIENCE_S = 33.0
"""How long a rank waits for the store before it reports a lost connection."""
FLAP_INTERVAL_S = (60.0, 1200.0)
DEGRADED_SLOWDOWN = 1.25
"""The step time of a job with a port at a quarter of its rate, relative to the usual one."""

NETWORK = "the network"
GPU_SETUP = "the set-up of the GPUs or of NCCL"
MOUNT = "a mount"

KILLED = ExitRecord(-signal.SIGKILL)
OUT_OF_MEMORY = ExitRecord(-signal.SIGKILL, oom=True)
CRASHED = ExitRecord(-signal.SIGSEGV, stderr="Fatal Python error: Segmentation fault")


class Incident:
    """One occurrence of a kind of incident. The constructor draws its details."""

    kind = ""
    """Its name in `INCIDENTS` or `BUGS`."""
    node: Node | None = None
    """The node that has it, if it belongs to one."""
    misleads = False
    """Whether the job may exclude one healthy node for it, because it looks like a defect of that node."""
    component = ""
    """What is broken, if other kinds of incident can break it too."""
    is_outage = False
    is_free = False
    """Whether `num_in_job_restarts` does not count the restart that it causes."""
    must_cost_no_restart = False
    must_cost_no_requeue = False
    write_error: tuple[ShardFailure, str] | None = None
    """What a write to `save` gets, on its node or on all."""
    tests_to_find: int | None = None
    """For a hidden defect, how many more of the site's tests it takes to find it."""
    slowdown = 1.0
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

    def is_defect_of(self, node: Node) -> bool:
        return node is self.node

    def looks_like(self, other: Incident) -> bool:
        return (self.component or self.kind) == (other.component or other.kind)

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


class FailingRank(Incident):
    """One rank of the node raises an error, dies or, with neither, hangs. It does so whenever it runs a step."""

    def __init__(self, chance: Random, error: Error | None = None, exit: ExitRecord | None = None) -> None:
        super().__init__(chance)
        self._error = error
        self._exit = exit

    def failure(self, round: Round) -> Failure | None:
        if round.stage not in (Stage.FIRST_STEP, Stage.STEP):
            return None
        return _failure_of([self.own_rank(round)], self._error, self._exit)


class PassingFault(FailingRank):
    """The same, but only once."""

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
        controllers_node, *others = life.scheduler.allocation
        if node is controllers_node:  # the other simulations cover a failover of the controller
            node = next(other for other in others if not other.is_down)
        super().begin(life, node)
        node.is_down = True
        life.attempt.lose(node)

    def failure(self, round: Round) -> Failure | None:
        sender = _sender_to(round, self.node)
        return Failure(NCCL_ERROR_S, {round.ranks_on(sender)[self.index]: errors.retries_exceeded(self.node.address)})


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

    misleads = True

    def __init__(self, chance: Random, reporter: Reporter, error_of: Callable[[str], Error]) -> None:
        super().__init__(chance, reporter, error_of)
        self._has_one_sender = chance.random() < 0.25
        self._sender: Node | None = None
        is_unnamed = reporter is Reporter.SENDER and error_of is _without_address
        if reporter is Reporter.NOBODY or is_unnamed:
            self.tests_to_find = chance.choice((1, 2))

    def _between(self, round: Round, sender: Node) -> Failure | None:
        if self._has_one_sender:
            sender = self._sender = self._sender or sender
        if sender not in round.nodes:
            return None
        return super()._between(round, sender)


class DeadPort(BadLink):
    """The port goes down, and no other rail reaches its GPUs."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance, chance.choice(list(Reporter)), errors.retries_exceeded)

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        node.ports[self.index].go_down()


class FlappingPort(BadLink):
    """The port goes down at intervals, and is up again when the round has failed."""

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

    slowdown = DEGRADED_SLOWDOWN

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
        peers = round.nodes
        if self._most_reporters is not None:
            peers = self.chance.sample(peers, self.chance.randint(1, self._most_reporters))
        raised = {}
        for peer in peers:
            error = errors.retries_exceeded(peer.address)
            if round.stage is Stage.CONNECT:
                error = errors.QUEUE_PAIR_TIMEOUT
            raised |= dict.fromkeys(round.ranks_on(_sender_to(round, peer)), error)
        return Failure(NCCL_ERROR_S, raised)


class LeafOutage(FabricOutage):
    """The leaf switch of one rail reboots, so one port of every node is down meanwhile."""

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        for each in life.scheduler.pool:
            each.ports[self.index].go_down(until=self.ends_at)


class SilentOutage(Outage):
    """The fabric delivers nothing and reports no error, so all ranks wait in the same collective."""

    def failure(self, round: Round) -> Failure | None:
        return Failure() if round.stage in (Stage.CONNECT, Stage.FIRST_STEP, Stage.STEP) else None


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

    def is_defect_of(self, node: Node) -> bool:
        """After a requeue, the job may have only one or two of the nodes. Their own daemons fail, as in a defect."""
        return node in self._failing and len(self._failing) <= 2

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

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        if self._has_checkpoints:
            life.storage.error = self._reason
            life.storage.returns_at = self.ends_at

    def failure(self, round: Round) -> Failure | None:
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
    """The same on one node. The job may take that for a defect if another round has failed there too."""

    must_cost_no_restart = False
    _earlier_strikes = 0
    """The rounds that earlier incidents of the node have ended."""

    def begin(self, life: Life, node: Node) -> None:
        super().begin(life, node)
        self.node = node
        self._earlier_strikes = sum(incident.strikes for incident in life.incidents if incident.node is node)

    def stalls(self, node: Node) -> bool:
        return node is self.node

    def is_defect_of(self, node: Node) -> bool:
        return node is self.node and self._earlier_strikes + self.strikes > 1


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
        others = [other for other in life.scheduler.allocation[1:] if not other.is_down]
        first = self.position % (len(others) - self._count + 1)
        self._nodes = others[first : first + self._count]
        if self._has_controller:
            self._nodes = others[self._count - 1 :]
        for each in self._nodes:
            each.silent_until = self.ends_at
        life.attempt.cut_off(self._nodes, self.ends_at)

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


class Bug(Incident):
    """In step `step`, `count` ranks raise an error, die or, with neither, hang. That happens on any nodes."""

    def __init__(self, chance: Random, count: int, error: Error | None = None, exit: ExitRecord | None = None) -> None:
        super().__init__(chance)
        self.step = 0
        self.misleads = count == 1  # only other nodes can show that the rank's node is not the cause
        self._failure = _failure_of(chance.sample(range(WORLD_SIZE), count), error, exit)

    def __repr__(self) -> str:
        return f"{self.kind} in step {self.step}"

    def failure(self, round: Round) -> Failure:
        return self._failure


# ---- the catalogue ------------------------------------------------------------------------------------------------

INCIDENTS: dict[str, Callable[[Random], Incident]] = {
    "dead port": DeadPort,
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
    "another process fills a GPU": partial(FailingRank, error=errors.FILLED_GPU),
    "a node's rank keeps hanging": FailingRank,
    "a node's rank cannot be killed": StuckRank,
    "lost node": LostNode,
    "a rank is killed once": partial(PassingFault, exit=KILLED),
    "a rank hangs once": PassingFault,
}

BUGS: dict[str, Callable[[Random], Bug]] = {
    "bug: ValueError on one rank": partial(Bug, count=1, error=errors.BAD_SAMPLE),
    "bug: KeyError on one rank": partial(Bug, count=1, error=errors.KEY_ERROR),
    "bug: RuntimeError on all ranks": partial(Bug, count=WORLD_SIZE, error=errors.SHAPE_ERROR),
    "bug: TypeError on all ranks": partial(Bug, count=WORLD_SIZE, error=errors.TYPE_ERROR),
    "bug: device-side assert": partial(Bug, count=1, error=errors.DEVICE_SIDE_ASSERT),
    "bug: crash of one rank": partial(Bug, count=1, exit=CRASHED),
    "bug: hang of one rank": partial(Bug, count=1),
    "bug: all ranks hang in one collective": partial(Bug, count=0),
}


def draw(kind: str, chance: Random) -> Incident:
    """Return an incident of this kind, whose later choices do not depend on what the job does."""
    incident = (INCIDENTS | BUGS)[kind](Random(chance.getrandbits(32)))
    incident.kind = kind
    return incident

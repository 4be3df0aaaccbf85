"""Every message between a controller and its agents.

Both directions speak in *states*, not in deltas: a `SlotState` says all that is known of a slot, a `Directive` says all
that an agent should be doing. So a message that comes twice changes nothing, and after any loss the newest one mends
everything.
Reliability (sequence, acknowledgement, resend) is in `transport/delivery.py`; fencing is here: `job` and `incarnation`
are on the envelope, `round` and `generation` on every state.
"""

from collections.abc import Iterable
from enum import Enum, IntEnum
from itertools import pairwise

import msgspec

from ..checkpoints import (
    NO_FAULTS,
    NO_ORDERS,
    BadFolder,
    DepotOrders,
    FaultRate,
    JobIdentity,
    Resume,
    SaveId,
    SaveReport,
    SaveReports,
)
from ..config.section_limits import LearnedLimits, SeenTime
from ..control.chaos import ChaosPlan, PlannedFault, StepStruck
from ..control.operator_request import OperatorRequest
from ..faults import Fault
from ..host.process_id import ProcessId
from ..names import NO_ROUND, AgentName, Slot
from ..reports.checked_step import CheckedStep
from ..reports.model_hash import HashedParameters, ModelHash, TellParameters
from ..reports.position import Position
from ..reports.step_times import StepTimes
from ..settings import Settings
from .log_line import LogLine

PROTOCOL_VERSION = 8


SAVES_REMEMBERED = 8
"""Calls of `save` in a round, the last ones, of which an agent knows by its ranks' pages."""


class Stage(str, Enum):
    """Where the process in a slot stands."""

    STARTING = "starting"
    """Spawned; has not reached the gate."""
    GATE = "gate"
    """Waits for a seat: a fresh process, a reserve, or a rank that has quiesced after `round`."""
    RUNNING = "running"
    """Inside the training function, in `round`."""
    RETURNED = "returned"
    """The training function of `round` returned; waits for the others."""
    OUTSIDE = "outside"
    """Released after a completed round: runs the trainer's own code, and will exit or come to the gate again."""
    DYING = "dying"
    """The kernel is tearing the process down: it will do nothing more, but its memory and devices are not yet free."""
    GONE = "gone"
    """The process is dead."""


class Activity(IntEnum):
    """What a rank is doing, as far as it affects the timeouts of other ranks. Stronger kinds of work come last."""

    NONE = 0
    WAITING = 1
    """The rank has used up half of its timeout, and waits for other ranks."""
    SETUP = 2
    """The rank works and has not pinged yet."""
    DECLARED = 3
    """The rank works in a pause or in a section."""


class ExitRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a process ended.

    code: its exit code, or minus the signal.
    oom: the kernel's OOM killer did it.
    killed_by: why we killed it, empty if we did not.
    stderr: its last lines.
    """

    code: int
    oom: bool = False
    killed_by: str = ""
    stderr: str = ""


class SlotState(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """All that is known of one slot.

    generation: which process (1, 2, ...).
    round: the last round that it entered.
    port: TCP port that this process holds open for the next round's rendezvous store, valid at the gate.
    step: last step reached, -1 unknown.
    fault: the first fault of this process in `round`, kept until it enters another one.
    exit: set when stage is GONE.
    position: where it was in `round` when that hung, until it enters another one; None: not asked, or no answer.
    passed: the last step that it had passed in `round` when it was told to hold, -1 none; None: not told, or no answer.
    left: it has returned from `round` since all ranks were told to leave it, and not because its work was complete.
    plain: it runs a program without a resilient function, for which the agent plays the gate: there is a process only
        while it has a seat, and each one has a generation of its own.
    functions: how many resilient functions this process has been through.
    checked: the last step of which results were rejected, or which was in doubt.
    activity: WAITING at any time; long work only while `Directive.waiting` is set.
    change: how often its state has changed; of two states the one with the higher number is the newer.
    exit_code: at stage RETURNED, the code of the `sys.exit` that left the function, or minus the signal that ended an
        unmodified script during a stop; None otherwise.
    repeats, own_handler: see `Passed`; valid when `passed` is set.
    parked: see `Parked.repeat`; 0 if the rank has not waited in a repeated call in `round`.
    """

    slot: Slot
    index: int
    generation: int
    stage: Stage
    round: int = NO_ROUND
    port: int = 0
    step: int = -1
    pid: int = 0
    fault: Fault | None = None
    exit: ExitRecord | None = None
    functions: int = 0
    change: int = 0
    passed: int | None = None
    left: bool = False
    plain: bool = False
    position: Position | None = None
    checked: CheckedStep | None = None
    activity: Activity = Activity.NONE
    exit_code: int | None = None
    repeats: int = 0
    own_handler: bool = False
    parked: int = 0


# ---- agent -> controller --------------------------------------------------------------------------------------


class Given(msgspec.Struct, frozen=True, array_like=True):
    """A knob that somebody set for an agent.

    source: the file, the variable or the option that it is from.
    """

    name: str
    value: str | int | float | bool | None
    source: str


class Hello(msgspec.Struct, frozen=True, tag="hello", omit_defaults=True):
    """First message after every connect: who I am and all that I know.

    order: where this agent's ranks stand in the initial rank order (SLURM_PROCID, else 0; ties are broken by name).
    group: nodes that are near each other (a switch, a rack); empty if unknown.
    expected: how many agents the launcher started, 0 if it does not say.
    address: where peers reach this host.
    incarnation: the highest controller incarnation that this agent has obeyed.
    pending: states that no controller has acknowledged, oldest first; they precede `slots`.
    saves: what became of checkpoints and no controller has acknowledged, oldest first. With the states, since a round
        may be planned as soon as these are known.
    given: the knobs that were set for this agent; the controller's count, and it says where they differ.
    program: what its ranks run: a name for people, and a digest of the whole command.
    port: held for the first round's store. An agent with one starts no process until it has a world size.
    """

    version: int
    agent: AgentName
    node: str
    host: str
    address: str
    order: int
    expected: int
    process: ProcessId
    incarnation: int
    slots: tuple[SlotState, ...]
    pending: tuple[SlotState, ...] = ()
    saves: tuple[SaveReport, ...] = ()
    group: str = ""
    given: tuple[Given, ...] = ()
    program: str = ""
    port: int = 0


class Report(msgspec.Struct, frozen=True, tag="report"):
    """Slots whose state changed, in the order in which it did."""

    slots: tuple[SlotState, ...]


class RankBeat(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far the rank in a slot was in `round`, at one instant.

    step: the last that it pinged, -1 if none.
    saves: its last calls of `save`, oldest first, SAVES_REMEMBERED at most: the step that was saved, and the last one
        that had been pinged then. None: as the rank before it in the heartbeat; see `abridged`.
    """

    index: int
    round: int
    step: int
    saves: tuple[tuple[int, int], ...] | None = ()


def abridged(beats: Iterable[RankBeat]) -> tuple[RankBeat, ...]:
    """For a heartbeat. Ranks have the same saves as a rule, and to read those of each was half of its cost."""
    return tuple(
        msgspec.structs.replace(beat, saves=None) if beat.saves and beat.saves == before.saves else beat
        for before, beat in pairwise((RankBeat(-1, NO_ROUND, -1), *beats))
    )


class Heartbeat(msgspec.Struct, frozen=True, tag="beat", omit_defaults=True):
    """The agent lives, and so far its ranks have come that are in a round.

    quiet_s: for how long none of them has printed anything.
    times: where the time of those went that ping; empty if nobody looks for stragglers.
    """

    ranks: tuple[RankBeat, ...] = ()
    quiet_s: float = 0.0
    times: tuple[StepTimes, ...] = ()


class StopRequest(msgspec.Struct, frozen=True, tag="stop"):
    """Somebody asked this agent to end the job (a signal, an operator)."""

    code: int
    reason: str


class Stock(msgspec.Struct, frozen=True, tag="stock"):
    """Which checkpoints this agent's depot found: those of its node's local tier, and published ones, where it is one
    of those that look for them. Told after every Welcome, and by a depot that replaces a dead one; in several messages,
    if it is too much for one.

    address: where depots of other nodes, and restoring ranks, can read this node's shards; empty if nowhere.
    durable: whether it has looked through the durable tier as well.
    last: no other part of it follows.
    """

    address: str
    reports: tuple[SaveReport, ...]
    durable: bool = True
    last: bool = True


class Unwritable(msgspec.Struct, frozen=True, tag="unwritable"):
    """Checkpoint directories that this agent's node cannot write, or that another job owns. Sent before the stock."""

    folders: tuple[BadFolder, ...]


class Unharmed(msgspec.Struct, frozen=True, tag="unharmed"):
    """Answer to a Harm that could not be carried out.

    number: of the fault.
    """

    number: int
    why: str


class SectionTimes(msgspec.Struct, frozen=True, tag="times"):
    """How long sections and the like took so far, with the slowest rank of this agent, in rounds of `world_size` ranks.

    group_timeout_s: the least timeout of an NCCL process group there; 0 if there was none.
    """

    world_size: int
    seen: tuple[SeenTime, ...]
    group_timeout_s: float = 0.0


class Acknowledge(msgspec.Struct, frozen=True, tag="ack"):
    """Says nothing but what its envelope does: how far everything has arrived. Goes both ways."""


# ---- controller -> agent --------------------------------------------------------------------------------------


class Phase(str, Enum):
    """What an agent should be doing."""

    HOLD = "hold"
    """Keep processes at the gate. Seats, if there are any, are a preview of the first round."""
    RUN = "run"
    """Seated processes run `round`."""
    ABORT = "abort"
    """`round` is over: bring every process that runs it to the gate."""
    RELEASE = "release"
    """`round` is complete: its function's value is returned to the trainer, and reserves leave the gate."""
    END = "end"
    """The job is over, with `code`."""


class Seat(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One slot's place in a round. `generation` fences: another process in that slot must not take the seat."""

    slot: Slot
    generation: int
    rank: int


class Kill(msgspec.Struct, frozen=True, array_like=True):
    """planned: somebody wants it so and nothing is wrong with the process: the log need not tell where it stood."""

    slot: Slot
    generation: int
    why: str
    planned: bool = False


class Directive(msgspec.Struct, frozen=True, tag="directive", omit_defaults=True, gc=False):
    """All that one agent should be doing; it replaces every earlier one.

    seats: this agent's seats of `round`.
    local_world_size: seats of its node, other agents' included.
    group_rank, group_world_size: the number of its node among those with seats, and how many these are.
    kill: processes to kill now.
    generations: of slots that must have a new process: an agent whose present one is an earlier one, and dead, spawns
        the next.
    cause: one line that says why the round ends or the job ends.
    completed: resilient functions that the job is through with; a process that was started later is let through them.
    hold: all ranks are to leave together: none of `round` passes a further step, and each says which was its last.
    ends: the job is asked to end, which is why; no further request is needed.
    drained: the job goes on without this agent, so who asks the agent to end does not mean the job.
    stop_step: after this step all ranks leave the function, -1 while it is not agreed.
    locate: `round` hangs: its ranks are to tell where they are, before it is aborted.
    show: slots whose position is to have the stacks, too.
    epoch, resume: for saves of `round`, and from which save it resumes.
    depot: what the agent's depot is to do.
    cancelled: saves of `round` that cannot be complete any more: ranks give up what they have not written of them.
    watched_step: a heartbeat is to come as soon as a rank has reached this step of `round`, -1 if none is waited for.
    restarts_processes: the processes of `round` will be replaced, so a slow abort is not worth waiting for.
    doubted: steps whose results were rejected before: ranks of `round` say so when they accept them.
    chaos: faults of steps that the ranks of `round` do to themselves.
    limits: of sections and heartbeats that earlier runs have learned, for the ranks of `round`.
    faults: how often the job has failed before `round`; told where saves are spaced by it.
    waiting: a rank of `round` has waited long for other ranks, so agents are to report long work.
    work: the strongest kind of long work that a rank of `round` has reported.
    outside_is_set: the user has set `rank_out_of_section_timeout`, so it applies before the first section, too.
    stop_repeats: ranks pass this many repeated calls of `should_stop(stop_step - 1)`, and wait in the next one.
    exits: all ranks left the completed function by `sys.exit`, so reserves exit too.
    plain: the program has turned out to call no resilient function (True), or to call one (False); None: as assumed.
    """

    round: int
    phase: Phase
    seats: tuple[Seat, ...] = ()
    world_size: int = 0
    local_world_size: int = 0
    group_rank: int = 0
    group_world_size: int = 0
    master_addr: str = ""
    master_port: int = 0
    kill: tuple[Kill, ...] = ()
    generations: dict[Slot, int] = {}
    cause: str = ""
    code: int = 0
    completed: int = 0
    hold: bool = False
    ends: bool = False
    drained: bool = False
    restarts_processes: bool = False
    stop_step: int = -1
    locate: bool = False
    show: tuple[Slot, ...] = ()
    epoch: int = 0
    resume: Resume | None = None
    depot: DepotOrders = NO_ORDERS
    cancelled: tuple[SaveId, ...] = ()
    limits: LearnedLimits | None = None
    watched_step: int = -1
    doubted: tuple[int, ...] = ()
    chaos: tuple[PlannedFault, ...] = ()
    faults: FaultRate = NO_FAULTS
    waiting: bool = False
    work: Activity = Activity.NONE
    outside_is_set: bool = False
    stop_repeats: int = 0
    exits: bool = False
    plain: bool | None = None
    warm_up_is_set: bool = False
    """The user has set `section_warmup_timeout`, so it also extends an out-of-section timeout that the user has set."""


class Harm(msgspec.Struct, frozen=True, tag="harm"):
    """Carry out a fault of the job's chaos plan, at once and once.

    slot, generation: whose process it strikes; it must not strike another one.
    """

    fault: PlannedFault
    slot: Slot
    generation: int


class Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    """The controller accepts the agent. `settings` are the job's: they count, whatever the agent was given.

    job: under which identity the agent's checkpoint daemon claims the directories; None without checkpoints.
    """

    incarnation: int
    settings: Settings
    job: JobIdentity | None = None


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """The controller does not want this agent; it must not try again. The reason is for people."""

    reason: str


class Unknown(msgspec.Struct, frozen=True, tag="unknown"):
    """The session is not, or no longer, known here: begin another one, with a Hello. So is told an agent that was
    given up because it was silent, and is heard again on the same connection.
    """


# ---- relays: see `controller/relays.py` -----------------------------------------------------------------------

Delivered = Report | SaveReports | Stock | Unwritable | SectionTimes | StopRequest | Unharmed | StepStruck
"""What an agent repeats until it is acknowledged."""
Relayable = Delivered | Heartbeat | Acknowledge


class BeRelay(msgspec.Struct, frozen=True, tag="be_relay"):
    """Listen for so many other agents, and say where."""

    members: int
    heartbeat_interval: float


class RelayOpen(msgspec.Struct, frozen=True, tag="relay_open"):
    """The answer to that: `tcp://host:port`, with a numeric host."""

    address: str


class UseRelay(msgspec.Struct, frozen=True, tag="use_relay"):
    """Send through the relay at this address; if it is empty, through none."""

    address: str = ""


class FromMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message, with the numbers of its envelope."""

    session: int
    seq: int
    ack: int
    message: Relayable


class Relayed(msgspec.Struct, frozen=True, tag="relayed"):
    """What a relay has gathered, in the order in which it came.

    beating, beats: the sessions of which a heartbeat came, and these heartbeats, encoded: mostly the controller only
        wants to know who lives.
    """

    members: tuple[FromMember, ...]
    beating: tuple[int, ...] = ()
    beats: bytes = b""


class ToMember(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The numbers of an envelope; if `seq` is 0, it has an Acknowledge in it.

    directive: which one of `Forward.directives` it has in it else, with these `seats` and this `group_rank`.
    """

    session: int
    seq: int
    ack: int
    directive: int = 0
    seats: tuple[Seat, ...] = ()
    group_rank: int = 0


class Forward(msgspec.Struct, frozen=True, tag="forward"):
    """What a relay is to deal out. What members have in common is there once: it may name thousands of nodes."""

    directives: tuple[Directive, ...]
    members: tuple[ToMember, ...]


FromAgent = (
    Hello | Relayable | LogLine | ModelHash | HashedParameters | RelayOpen | Relayed | ChaosPlan | OperatorRequest
)
"""A ChaosPlan comes from `perdure chaos`, and an OperatorRequest from `perdure drain` and the like: they have the job's
keys and say no Hello."""
FromController = (
    Welcome | Directive | Harm | TellParameters | Refused | Unknown | Acknowledge | BeRelay | UseRelay | Forward
)

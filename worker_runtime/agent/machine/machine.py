"""The agent's decisions: directives, ranks' messages and the time come in, actions go out. Pure.

1. The last directive of the highest incarnation says what should be; `converging.py` compares each slot with it and
   orders what is missing. So a directive may come twice, late, or after many were lost.
2. A rank in a round which is over, or in which it has no seat, is interrupted, not killed.
3. Without a controller the ranks train on: hangs are judged, exits are kept for the next controller. If none comes, the
   agent starts one (`taking_over.py`). Only after `controller_timeout` does it end its ranks.
4. No process is started before a controller has sent the job's settings and a directive.
5. A process that does not die holds up neither the end of the job nor this agent: it is named and left behind.
"""

import signal
from collections.abc import Mapping
from dataclasses import replace
from math import inf

import msgspec

from ....protocol.checkpoints import NO_ORDERS, DepotOrders, SaveReports
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.exit_codes import ExitCode
from ....protocol.faults import DYING, Fault, FaultKind
from ....protocol.host.signals import ECHO_S
from ....protocol.messages.agent_rank import Entered, Exiting, Lingers, Ready, Recovering
from ....protocol.messages.controller_agent import (
    Directive,
    ExitRecord,
    Phase,
    Report,
    SlotState,
    Stage,
    StopRequest,
)
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND, AgentName, Slot, slot_name
from ....protocol.reports.position import Position
from ....protocol.settings import Settings
from . import long_work, plain
from .actions import Action, HoldPort, KillProcess, Leave, OrderDepot, Spawn, TakeOver
from .converging import JobTerms, converge
from .early_variables import EarlyVariables
from .gathering import GATHER_S, may_wait
from .hang import NEARLY, Limits, RankProgress, judge
from .lingering import deadline, follow, hear_lingering, judge_lingering
from .listening import FromLiving, hear
from .positions import tell_position
from .recovery import end_steps, hear_step, judge_step, step_deadline, step_limit_s
from .slot import LocalSlot
from .taking_over import Takeover

STOP_ANSWER_S = 5.0
"""How long the controller may take to answer a request to stop, before the agent ends its ranks by itself. While they
train it has as long as they have to save and leave: without a controller they cannot agree on a last step."""

LAG_LIMIT_S = 2.0
"""An agent that is later than this for a deadline stood still (SIGSTOP, `scontrol suspend`, a paused machine)."""


class AgentMachine:
    """All slots of one agent. Each method that takes an event returns the actions that follow from it."""

    def __init__(
        self,
        agent: AgentName,
        terms: JobTerms,
        slots: int,
        first_index: int = 0,
        *,
        plain: bool = False,
        order: int | None = None,
    ) -> None:
        """
        terms: with the settings of this agent, until those of the controller replace them
        slots: how many there are
        first_index: the local rank of the first slot, where a node has several agents
        plain: the program calls no resilient function, as far as is known; see `plain.py`
        order: see `Takeover`
        """
        self.agent = agent
        self.terms = terms
        self._settings = terms.settings
        """Those of the job; in `terms` learned limits are in place of those that were set."""
        self._limits = Limits(terms.settings)
        self._learned: LearnedLimits | None = None
        self.incarnation = 0
        self.directive = Directive(NO_ROUND, Phase.HOLD)
        self.slots: dict[Slot, LocalSlot] = {}
        self.plain = plain
        self.early = EarlyVariables()
        self._is_known_resilient = False
        self._indices = range(first_index, first_index + slots)
        self._actions: list[Action] = []
        self._gathers_until: float | None = None
        """When the reports that wait in `_actions` are sent at the latest; see `gathering.py`."""
        self.begun = False
        """The first processes have been started."""
        self._objection = ""
        """Why this node cannot run the job as it is configured; empty if it can."""
        self._alone_since: float | None = None
        """Since when there is no controller; None while there is one."""
        self._takeover = Takeover(order)
        self._stop_asked = False
        self._stop_asked_at: float | None = None
        """When this agent first got a signal that ends a job."""
        self._codes_asked: set[int] = set()
        """With which it was asked to end it."""
        self._leaves_with: tuple[int, str] | None = None
        """The code and the reason with which it was asked to end, since the job goes on without it."""
        self._stop_deadline: float | None = None
        """When the agent ends its ranks by itself, if the controller does not answer a request to stop,"""
        self._stop_code = int(ExitCode.TERMINATED)
        """and with which code."""
        self._kill_at: float | None = None
        """When the ranks that still live are killed, since the job is over."""
        self._awake_since = 0.0
        """When this agent went on after it had stood still."""
        self._depot_orders = NO_ORDERS
        self._left = False

    # ---- events -----------------------------------------------------------------------------------------------

    @property
    def settings(self) -> Settings:
        return self.terms.settings

    def start(self, now: float) -> list[Action]:
        """Make the slots. They stay empty until there is a directive."""
        self._alone_since = now
        for index in self._indices:
            slot = slot_name(self.agent, index)
            self.slots[slot] = LocalSlot.new(slot, index, 1, inf, plain=self.plain)
        return self._done()

    def states(self) -> tuple[SlotState, ...]:
        return tuple(local.state for local in self.slots.values())

    def spawned(self, slot: Slot, generation: int, pid: int, now: float) -> list[Action]:
        local = self._find(slot, generation)
        if local is not None and local.state.plain:
            self._actions += plain.spawned(local, pid, now + self._limits.shortest_s)
        elif local is not None:
            local.change(pid=pid)
            self._tell(local)
        return self._done()

    def port_held(self, slot: Slot, generation: int, port: int, now: float) -> list[Action]:
        """A port is held for a slot without a process, as was ordered."""
        local = self._find(slot, generation)
        if local is not None:
            self._actions += plain.port_held(local, port)
            self._converge(local, now)
        return self._done()

    def rank_said(
        self,
        slot: Slot,
        generation: int,
        message: FromLiving | Exiting | Lingers | Recovering | SaveReports,
        step: int,
        now: float,
    ) -> list[Action]:
        """A rank's message came. step: the last that it has pinged."""
        if isinstance(message, SaveReports):
            return [SaveReports(message.reports)]  # true even if its process is dead by now
        local = self._find(slot, generation)
        if local is None or not local.alive:
            return []
        if isinstance(message, Exiting | Lingers):
            hear_lingering(local, message, now, self.settings.exit_timeout)
            return []
        if isinstance(message, Recovering):
            hear_step(local, message, now)
            return self._judge_step(local, now)
        if isinstance(message, Ready | Entered):
            end_steps(local, message, now)
        if isinstance(message, Ready) and local.killing:
            return []  # it came out too late, and must get no seat
        if local.state.plain and isinstance(message, Ready):
            self._is_resilient(local, now)
            return self._done()
        judge_at = now + self._limits.shortest_s
        self._actions += hear(local, message, step, judge_at)
        self._converge(local, now)
        if may_wait(message, local, self.slots.values(), self.directive):
            return self._done_but_for_reports(now)
        return self._done()

    def dying(self, slot: Slot, generation: int, step: int) -> list[Action]:
        """A process has begun to die. Its exit code is known only when the kernel has freed its memory.

        Of a plain program nothing can be said before that: with code 0 it is done.
        """
        local = self._find(slot, generation)
        if local is not None and local.alive:
            local.look_at = None
            if local.state.plain:
                return self._done()
            outside = local.stage is Stage.OUTSIDE
            local.change(stage=Stage.DYING, step=step)
            if local.state.fault is None and not local.killing and not outside:
                fault = self._fault(local, FaultKind.SIGNAL, DYING)
                local.change(fault=fault)
            self._tell(local)
        return self._done()

    def exited(self, slot: Slot, generation: int, record: ExitRecord, step: int, now: float) -> list[Action]:
        """A process is dead."""
        local = self._find(slot, generation)
        if local is not None and local.stage is not Stage.GONE:
            local.look_at = None
            if local.state.plain:
                self._actions += plain.exited(local, record, self.directive)
            else:
                record = self._record(local, record)
                local.change(stage=Stage.GONE, step=step, exit=record)
                self._tell(local)
            self._converge(local, now)
            self._leave_if_over()
            self._leave_if_drained(now)
        return self._done()

    def located(self, slot: Slot, generation: int, round: int, position: Position, stacks: str) -> list[Action]:
        """It was found out where a process is in `round`, as far as it can be."""
        local = self._find(slot, generation)
        if local is not None and local.state.round == round:
            local.stacks = stacks
            fault = local.state.fault
            if fault is not None and fault.kind is FaultKind.SOFT_HANG:
                inside = bool(position.begun)
                fault = msgspec.structs.replace(fault, place=position.place, in_collective=inside)
            local.change(position=position, fault=fault)
            self._tell(local)
        return self._done()

    def outlived(self, slot: Slot, generation: int, now: float) -> list[Action]:
        """A process was killed, or began to die, and does not end. Its slot stays taken as long as the job runs."""
        local = self._find(slot, generation)
        if local is not None and local.stage is not Stage.GONE and not local.stuck:
            local.stuck = True
            why = "it is blocked in the kernel (in a driver or on an unresponsive file server)"
            text = f"pid {local.state.pid} cannot be killed: {why}; this node may be faulty"
            self._actions.append(LogLine("unkillable", text, "error", slot))
            self._converge(local, now)
            self._leave_if_over()
        return self._done()

    def _record(self, local: LocalSlot, record: ExitRecord) -> ExitRecord:
        """Say why the process was killed. One whose exit took too long keeps the exit code that it had before."""
        lingers = local.lingers
        if lingers is None or not lingers.overdue or lingers.code is None:
            return msgspec.structs.replace(record, killed_by=local.killing)
        killed_by = "" if lingers.code else local.killing
        return msgspec.structs.replace(record, code=lingers.code, killed_by=killed_by)

    def welcomed(self, incarnation: int, settings: Settings, objection: str = "") -> list[Action]:
        """A controller has accepted this agent.

        settings: of the job; they replace those of the agent
        objection: why no rank can be started here with these settings; empty if they can
        """
        if incarnation > self.incarnation:
            self._order_depot(NO_ORDERS)  # the new controller gives orders of its own
        self.incarnation = max(self.incarnation, incarnation)
        self._settings = settings
        self._take_limits()
        self._objection = objection
        self._alone_since = None
        self._takeover.over()
        if self._over and self._stop_asked and not objection:
            # This agent was asked to end the job while there was no controller.
            self._actions.append(StopRequest(self.directive.code, self.directive.cause))
        return self._done()

    def _take_limits(self) -> None:
        learned = self._learned
        self.terms.settings = self._settings if learned is None else learned.applied_to(self._settings)
        outside, warm_up = self.directive.outside_is_set, self.directive.warm_up_is_set
        self._limits = Limits(self._settings, learned, outside_is_set=outside, warm_up_is_set=warm_up)

    def link_lost(self, now: float) -> list[Action]:
        if self._alone_since is None and not self._over:
            self._alone_since = now
            self._takeover.controller_lost(self.settings.takeover_timeout, now)
            self._actions.append(
                LogLine("link", "lost the connection to the controller; training continues", "warning")
            )
        return self._done()

    def directed(self, incarnation: int, directive: Directive, now: float) -> list[Action]:
        """A directive came. That of an earlier controller is refused."""
        if incarnation < self.incarnation:
            text = f"ignored a message from controller incarnation {incarnation}; the current one is {self.incarnation}"
            return [LogLine("stale", text, "warning")]
        if self._over and directive.phase is not Phase.END:
            return self._done()  # this agent has ended its ranks by itself, and there is no way back
        self._order_depot(directive.depot)
        self.directive = directive
        self.early.follow(directive)
        self._take_kind_of_program(now)
        if directive.phase is Phase.RUN:
            self._learned = directive.limits
            self._take_limits()
        if not self.begun:
            self._begin(now)
        if self._leaves_with is not None and not directive.drained and not self._over:
            # Others were lost, and the job needs this agent after all: it is the job that has to end then.
            self._actions.append(StopRequest(*self._leaves_with))
            self._leaves_with = None
        if self._over or directive.ends:
            self._stop_deadline = None
        for local in self.slots.values():
            self._converge(local, now)
            self._actions += self._judge_step(local, now)  # the limit may be shorter now
        self._leave_if_over()
        self._leave_if_drained(now)
        return self._done()

    def stop(self, code: int, reason: str, now: float, *, warns: bool = False, forces: bool = True) -> list[Action]:
        """A signal asks for the end of the job. The first one goes to the controller, or to the next one if there is
        none just now; a second one kills all ranks.

        warns: it is a scheduler's warning, which has an effect only with `exit_signal_handler`; ranks train on until a
            controller has heard of it
        forces: it may be a second one
        """
        if warns and not self.settings.exit_signal_handler:
            return [LogLine("notice", f"{reason}: ignored (exit_signal_handler=false)", "warning")]
        since = self._stop_asked_at
        again = forces and since is not None and (now - since >= ECHO_S or code == ExitCode.INTERRUPTED)
        if forces and not warns and since is None:
            self._stop_asked_at = now
        self._stop_asked = True
        if again or self._over or (self._alone_since is not None and not self.begun) or not self.slots:
            self._end_alone(code, reason, now)
            if again:
                self._kill_all_at_once()
        elif self.directive.drained:
            self._leaves_with = code, reason
            self._leave_if_drained(now)
        elif code not in self._codes_asked:  # which of several counts is the controller's to know
            self._codes_asked.add(code)
            if not warns and not self.directive.ends:
                lead_s = self.settings.lead_s if self.directive.phase is Phase.RUN else 0.0
                self._await_answer(code, max(lead_s, STOP_ANSWER_S), now)
            self._actions.append(StopRequest(code, reason))
        return self._done()

    def _await_answer(self, code: int, seconds: float, now: float) -> None:
        self._stop_code, self._stop_deadline = code, now + seconds

    def abandoned(self, code: int, reason: str, now: float) -> list[Action]:
        """The job has ended, or its controller, and this agent was not told."""
        if not self._over:
            self._end_alone(code, reason, now)
        return self._done()

    def refused(self, reason: str, now: float) -> list[Action]:
        """This agent can never join the job."""
        self._end_alone(int(ExitCode.USAGE), reason, now)
        return self._done()

    def tick(self, pages: Mapping[Slot, RankProgress], now: float) -> list[Action]:
        """A deadline has come. pages: the progress of at least the slots that `to_judge` names."""
        due = self.deadline()
        if due is not None and now - due > LAG_LIMIT_S:
            self._excuse(now - due, now)
        self._judge_all(pages, now)
        for local in self.slots.values():
            if local.stage is Stage.STARTING and not local.killing and now >= self._startup_deadline(local):
                self._actions += local.kill(
                    f"did not reach the resilient function within {self.settings.startup_timeout:g} s (startup_timeout)"
                )
            self._actions += self._judge_step(local, now)
            limit, observes = self.settings.exit_timeout, self.settings.observe_only
            self._actions += judge_lingering(local, now, limit, observe_only=observes)
        if self._takeover.is_due(now):
            self._actions.append(TakeOver())
        if self._alone_since is not None and now >= self._alone_since + self.settings.controller_timeout:
            limit = f"{self.settings.controller_timeout:g} s (controller_timeout)"
            self._end_alone(int(ExitCode.CONTROLLER_LOST), f"no controller for {limit}", now)
        if self._stop_deadline is not None and now >= self._stop_deadline:
            self._end_alone(self._stop_code, "no controller answered the stop request", now)
        if self._kill_at is not None and now >= self._kill_at:
            self._kill_at = None
            self._kill_the_rest()
        return self._done()

    def _judge_step(self, local: LocalSlot, now: float) -> list[Action]:
        limit_s = step_limit_s(self.settings, self.directive)
        return judge_step(local, now, limit_s, observe_only=self.settings.observe_only)

    def _kill_the_rest(self) -> None:
        """The job is over, and its grace."""
        for local in self.slots.values():
            if not local.alive:
                continue
            self._actions += local.kill("the job is over", hangs=False)
            if local.state.plain and local.stopped == local.state.round != NO_ROUND:
                # It was asked to stop before, and had more time as long as the job had.
                self._actions.append(
                    KillProcess(local.slot, local.generation, local.killing, at_once=True, tells=False)
                )

    def _excuse(self, gap_s: float, now: float) -> None:
        """This agent stood still for `gap_s`, and perhaps its ranks, too: leave that time out of all limits."""
        self._awake_since = now
        for local in self.slots.values():
            if local.stage is Stage.STARTING:
                local.spawned += gap_s
            if local.lingers is not None:
                local.lingers.since += gap_s
            local.recovering_since = now
        if self._alone_since is not None:
            self._alone_since += gap_s
        self._takeover.excuse(gap_s)
        text = f"this agent was suspended for {gap_s:.1f} s; that time does not count toward timeouts"
        self._actions.append(LogLine("frozen", text, "warning"))

    def killing(self, slot: Slot, generation: int) -> str:
        """Why this process is being killed; empty if it is not."""
        local = self._find(slot, generation)
        return local.killing if local is not None else ""

    def to_judge(self, now: float) -> list[Slot]:
        """Slots whose progress `tick(now)` needs: if one of them is to be judged now, all that are judged at all."""
        judged = {s.slot: s.look_at for s in self.slots.values() if s.look_at is not None}
        return list(judged) if min(judged.values(), default=now + 1) <= now else []

    def deadline(self) -> float | None:
        """When `tick` is to be called."""
        wanted = [s.look_at for s in self.slots.values() if s.look_at is not None]
        if self.begun:
            starting = [s for s in self.slots.values() if s.stage is Stage.STARTING and not s.killing]
            wanted += [self._startup_deadline(s) for s in starting]
        if self._alone_since is not None and not self._over:
            wanted.append(self._alone_since + self.settings.controller_timeout)
        timers = (self._takeover.at, self._stop_deadline, self._kill_at, self._gathers_until)
        wanted += [at for at in timers if at is not None]
        late = (deadline(local, self.settings.exit_timeout) for local in self.slots.values() if local.alive)
        wanted += [at for at in late if at is not None]
        step_s = step_limit_s(self.settings, self.directive)
        steps = (step_deadline(local, step_s) for local in self.slots.values())
        wanted += [at for at in steps if at is not None]
        return min(wanted, default=None)

    # ---- hangs ------------------------------------------------------------------------------------------------

    @property
    def sample_interval_s(self) -> float:
        return long_work.sample_interval_s(self._limits)

    def sampled(self, pages: Mapping[Slot, RankProgress], now: float) -> list[Action]:
        """Take the periodic sample of all beat pages; see `long_work.py`."""
        slots, connected = self.slots.values(), self._alone_since is None
        self._actions += long_work.sample(slots, pages, self.directive, self._limits, now, connected=connected)
        return self._done() if self._actions else []

    def _judge_all(self, pages: Mapping[Slot, RankProgress], now: float) -> None:
        judged = [s for s in self.slots.values() if s.look_at is not None and s.slot in pages]
        found = [self._judge(s, pages[s.slot], now) for s in judged if s.look_at is not None and s.look_at <= now]
        for local in judged if any(found) else ():
            if local.state.fault is None:
                self._judge(local, pages[local.slot], now, NEARLY)

    def _judge(self, local: LocalSlot, progress: RankProgress, now: float, share: float = 1.0) -> bool:
        """Whether a new hang is found. share: of the limits after which a rank is interrupted"""
        fault = local.state.fault
        hangs = fault is not None and fault.kind is FaultKind.SOFT_HANG
        is_told = local.interrupted >= local.state.round
        works = hangs or not is_told
        # What may take its time in a section may have done so before it was interrupted.
        told = local.interrupted_at if not works and (progress.has_own_limits or progress.is_starting) else 0.0
        progress = replace(progress, pause_until=max(progress.pause_until, self._awake_since, told, local.waited_until))
        since = local.hangs_since if hangs and is_told else None
        verdict = judge(progress, now, self._limits, with_ping=works, hangs_since=since, share=share)
        # The rank may do something else by then, and leave a pause early.
        soonest = now + self._limits.shortest_s
        local.look_at = None if local.killing else min(verdict.again_at, soonest)
        if not verdict.soft and not verdict.hard:
            return False
        if self.settings.observe_only:
            text = f"{verdict.text}; no action taken (observe_only)"
            self._actions.append(LogLine("observed", text, "warning", local.slot))
            local.look_at = soonest
            return False
        if fault is None:
            kind = FaultKind.SOFT_HANG if verdict.soft else FaultKind.HARD_HANG
            found = self._fault(local, kind, verdict.text)
            runs = progress.interpreter_runs(now, self._limits)
            found = msgspec.structs.replace(found, stale_s=verdict.stale_s, step=progress.step, interpreter_runs=runs)
            local.hangs_since = now
            local.change(fault=found)
            self._tell(local)
        if verdict.hard and not local.killing:
            self._actions += local.kill(verdict.text)
        return fault is None

    def _fault(self, local: LocalSlot, kind: FaultKind, message: str) -> Fault:
        state = local.state
        fault = Fault(state.slot, state.generation, state.round, kind, message, step=state.step)
        return msgspec.structs.replace(fault, entered=state.round != NO_ROUND, reused=local.rounds > 1)

    def _startup_deadline(self, local: LocalSlot) -> float:
        return local.spawned + self.settings.startup_timeout

    # ---- the depot --------------------------------------------------------------------------------------------

    def _order_depot(self, orders: DepotOrders) -> None:
        if orders != self._depot_orders:
            self._depot_orders = orders
            self._actions.append(OrderDepot(orders))

    # ---- converging -------------------------------------------------------------------------------------------

    def _begin(self, now: float) -> None:
        """Start the first process of each slot, unless this node cannot run the job."""
        if self._over or (self._objection and self._stop_asked):
            return
        if self._objection:
            self._stop_asked = True
            if self.directive.round == NO_ROUND:  # no rank of the job runs yet: end the job
                self._actions.append(StopRequest(int(ExitCode.USAGE), self._objection))
                self._await_answer(int(ExitCode.USAGE), STOP_ANSWER_S, now)
            else:
                self._end_alone(int(ExitCode.USAGE), self._objection, now)
            return
        if self.early.are_awaited and not self.plain:
            return
        self.begun = True
        for local in self.slots.values():
            local.spawned = now
            self._fill(local, spare=False)

    def _fill(self, local: LocalSlot, *, spare: bool) -> None:
        """Bring an empty slot to the gate."""
        if local.state.plain:
            self._actions.append(HoldPort(local.slot, local.generation))
        else:
            self._actions.append(Spawn(local.slot, local.generation, spare))

    def _take_kind_of_program(self, now: float) -> None:
        """Follow `Directive.plain`. A program that has called a resilient function is never unmodified again."""
        if self.directive.plain is None or self._is_known_resilient or self._over:
            return
        self.plain = self.directive.plain
        for local in self.slots.values():
            if not self.begun:
                local.change(plain=self.plain)
            elif self.plain:
                self._actions += self.early.adopt(local, self.directive, now + self._limits.shortest_s)

    def _is_resilient(self, local: LocalSlot, now: float) -> None:
        """The program was taken for a plain one, and calls a resilient function: the process has its seat already."""
        self._actions += plain.enter(local, self.directive, self.terms)
        self._is_known_resilient = True
        if not self.plain:
            return
        self.plain = False
        text = "the script calls a resilient function that was not detected at launch, so hot spares start only now"
        self._actions.append(LogLine("program", f"{text}; pass --no-plain to start them at launch"))
        for other in list(self.slots.values()):
            self._converge(other, now)

    def _replace(self, local: LocalSlot, generation: int, now: float) -> None:
        """Another process is to come into the slot."""
        new = LocalSlot.new(local.slot, local.state.index, generation, now, plain=self.plain)
        self.slots[local.slot] = new
        self._fill(new, spare=True)
        self._tell(new)

    def _converge(self, local: LocalSlot, now: float) -> None:
        """Order what brings one slot nearer to what the directive says."""
        generation = self.directive.generations.get(local.slot, 0)
        # After the function, too, the job waits for the end of each process, but for one that it wants replaced.
        waits = self._over or (self.directive.phase is Phase.RELEASE and generation <= local.generation)
        if local.stage is Stage.GONE and generation > local.generation and not self._over:
            self._replace(local, generation, now)
        elif local.stuck and local.stage is not Stage.GONE and waits:
            self._leave_behind(local)
        elif not self.plain and plain.waits(local) and not self._over:
            self._actions += plain.make_room(local)
            self._replace(local, local.generation + 1, now)
        elif local.alive:
            interrupted = local.interrupted
            self._actions += tell_position(local, self.directive)
            compare = plain.converge if local.state.plain else converge
            self._actions += compare(local, self.directive, self.terms)
            if local.interrupted != interrupted:
                local.interrupted_at = now
            follow(local, now)
            if self._over and self._kill_at is None:
                self._kill_at = now + self.settings.termination_grace_time

    # ---- the end ----------------------------------------------------------------------------------------------

    @property
    def _over(self) -> bool:
        return self.directive.phase is Phase.END

    def _leave_behind(self, local: LocalSlot) -> None:
        """Count a process that does not die as gone, with the exit code that it had, if it had begun to exit."""
        if local.lingers is not None:
            local.lingers.overdue = True
        text = f"pid {local.state.pid} cannot be killed and is left behind because the job is over"
        self._actions.append(LogLine("unkillable", text, "error", local.slot))
        local.look_at = None
        if not local.killing:  # it has begun to die by itself; what it had started lives
            self._actions.append(KillProcess(local.slot, local.generation, "the process does not exit", at_once=True))
            if local.lingers is None or local.lingers.code is None:
                local.killing = "the process does not exit"
        local.change(stage=Stage.GONE, exit=self._record(local, ExitRecord(-signal.SIGKILL)))
        self._tell(local)

    def _end_alone(self, code: int, reason: str, now: float) -> None:
        """End the ranks without the controller."""
        self._stop_deadline = None
        self._alone_since = None
        self._takeover.over()
        if not self._over:
            asked = code in (ExitCode.HANGUP, ExitCode.INTERRUPTED, ExitCode.TERMINATED, ExitCode.REQUEUE)
            text = f"stopping this agent's ranks with exit code {code}: {reason}"
            self._actions.append(LogLine("ending", text, "warning" if asked else "error"))
            drained = self.directive.drained
            self.directive = Directive(self.directive.round, Phase.END, cause=reason, code=code, drained=drained)
        else:
            self._kill_at = now
        for local in self.slots.values():
            self._converge(local, now)
        self._leave_if_over()

    def _kill_all_at_once(self) -> None:
        self._kill_at = None
        for local in self.slots.values():
            if local.alive:
                local.killing = local.killing or "received a second stop signal"
                self._actions.append(
                    KillProcess(local.slot, local.generation, "received a second stop signal", at_once=True)
                )

    def _leave_if_drained(self, now: float) -> None:
        """Until the next round runs, its ranks are needed: they have a step to save."""
        if self._leaves_with is not None and not self._over and all(s.stage is Stage.GONE for s in self.slots.values()):
            self._end_alone(*self._leaves_with, now)

    def _leave_if_over(self) -> None:
        if self._over and not self.begun:
            record = ExitRecord(0, killed_by="the job ended before this process was started")
            for local in self.slots.values():
                if local.stage is not Stage.GONE:
                    local.change(stage=Stage.GONE, exit=record)
                    self._tell(local)
        if self._over and not self._left and all(s.stage is Stage.GONE for s in self.slots.values()):
            self._left = True
            self._actions.append(Leave(self.directive.code, self.directive.cause))

    # ---- small helpers ----------------------------------------------------------------------------------------

    def _find(self, slot: Slot, generation: int) -> LocalSlot | None:
        local = self.slots.get(slot)
        return local if local is not None and local.generation == generation else None

    def _tell(self, local: LocalSlot) -> None:
        self._actions.append(Report((local.state,)))

    def _done_but_for_reports(self, now: float) -> list[Action]:
        """Return the collected actions; the reports among them stay for the next `_done`."""
        if self._gathers_until is None:
            self._gathers_until = now + GATHER_S
        actions = self._actions
        self._actions = [action for action in actions if isinstance(action, Report)]
        return [action for action in actions if not isinstance(action, Report)]

    def _done(self) -> list[Action]:
        """Return the collected actions, with all reports merged into one."""
        actions, self._actions, self._gathers_until = self._actions, [], None
        told = [action for action in actions if isinstance(action, Report)]
        if len(told) <= 1:
            return actions
        merged = Report(tuple(state for tell in told for state in tell.slots))
        return [action for action in actions if not isinstance(action, Report)] + [merged]

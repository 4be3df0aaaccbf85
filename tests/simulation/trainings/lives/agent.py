"""A node's agent and ranks, reduced to the reports that the controller gets from a job with `--framework megatron`.

Each process runs one round. The agent's own state machine is left out, because it would triple the cost of a life.
Only its decisions about probes and ports are the real ones (`probes.py`, `health.py`).
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.controller.core.state.events import Attached, Event, Reported
from perdure.protocol.checkpoints import ShardFailure
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    Directive,
    ExitRecord,
    Hello,
    Phase,
    SlotPhase,
    SlotState,
)
from perdure.protocol.names import NO_ROUND, AgentName, slot_name
from perdure.protocol.reports.position import Operation, Position
from perdure.protocol.reports.reuse import Reuse
from perdure.worker_runtime.agent.health.checks import CHECK_INTERVAL_S
from perdure.worker_runtime.agent.health.returned_ports import STEADY_S, NcclUse
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, check_hang

from .cluster import ALLOCATION_SIZE, RANKS_PER_NODE, Node
from .daemon import Daemon
from .errors import MODEL, SCRIPT, fault_of
from .health import HealthCheck
from .pair_tester import PairTester
from .probes import Probes
from .rounds import SETUP_HANG_S, Round

if TYPE_CHECKING:
    from .attempt import Attempt

LATENCY_S = 0.02
FIRST_START_S = 20.0
"""How long the first processes take to reach the restart barrier. Later ones are forked."""
FORK_S = 2.0
LEAVE_S = 2.0
"""How long an interrupted rank takes to leave its round."""
PORT = 9000


class Agent:
    """Follows the controller's directives. All changes of one moment go into one report."""

    def __init__(self, attempt: Attempt, node: Node, order: int) -> None:
        self.attempt = attempt
        self.clock = attempt.clock
        self.node = node
        self.name = AgentName(node.name)
        self.cut_off_at: float | None = None
        """Since when no message passes between the agent and the controller; None if they do."""
        self.reconnected_at = -math.inf
        self._incarnation = 1
        self._unsent: list[Event] = []
        self._probes = Probes(self)
        self.daemon = Daemon(self)
        self.pair_tester = PairTester(self)
        self.round: Round | None = None
        self.ranks: list[int] = []
        """The rank of each slot in `round`."""
        self._health = HealthCheck(self.name, node, self.clock)
        self._checked_round = NO_ROUND
        self._is_check_due = False
        self._left_round = NO_ROUND
        self._directive: Directive | None = None
        self._is_following = False
        self._stuck: set[int] = set()
        """The slots whose process cannot be killed."""
        self._changed: list[SlotState] = []
        self._states = [
            SlotState(slot_name(self.name, index), index, 1, SlotPhase.STARTING) for index in range(RANKS_PER_NODE)
        ]
        self._hello = Hello(
            PROTOCOL_VERSION, self.name, node.name, node.name, node.address, order, ALLOCATION_SIZE,
            ProcessId(node.name, 1, 1), 0, tuple(self._states), port=PORT, framework="megatron", has_nvml=True,
            can_probe=True, pair_backend="nccl",
        )  # fmt: skip
        self.clock.after(LATENCY_S, self._join)

    @property
    def is_alive(self) -> bool:
        return not self.node.is_down

    def send(self, event: Event) -> None:
        if self.cut_off_at is None:
            self.attempt.controller.decide(event)
        else:
            self._unsent.append(event)

    def cut_off(self, ago_s: float = 0.0) -> None:
        if self.cut_off_at is None:
            self.cut_off_at = self.clock.now - ago_s

    def reconnect(self) -> None:
        """Begin a new session if the network and a controller are there, and deliver the reports that have waited."""
        controller = self.attempt.controller
        if self.cut_off_at is None or not controller.is_alive or not self.node.responds(self.clock.now):
            return
        self.cut_off_at = None
        self.reconnected_at = self.clock.now
        unsent = self._unsent
        self._unsent = []
        self.send(Attached(replace(self._hello, slots=tuple(self._states), incarnation=self._incarnation)))
        self._incarnation = controller.incarnation
        for event in unsent:
            self.send(event)
        self._probes.repeat_report()
        self.daemon.begin_session()

    def _join(self) -> None:
        self.send(Attached(self._hello))
        self.send(self._health.report(NO_ROUND))
        self.daemon.begin_session()
        self.clock.after(FIRST_START_S, partial(self._start, dict.fromkeys(range(RANKS_PER_NODE), 1)))
        if self.node.gpu_findings or self.node.inactive_ports(self.clock.now):
            self.check_soon()

    def check_soon(self) -> None:
        """Run the next of the periodic health checks. Those that can find no change are left out."""
        if not self._is_check_due:
            self._is_check_due = True
            self.clock.after(self.clock.chance.uniform(CHECK_INTERVAL_S / 2, CHECK_INTERVAL_S), self._check)

    def _check(self) -> None:
        self._is_check_due = False
        round = self.round
        is_training = round is not None and round.is_training
        step = round.pinged_step if is_training else -1
        self._poll_ports()
        if update := self._health.update(self._directive.round, step, is_training=is_training):
            self.send(update)
        recently_down = self.node.inactive_ports(self.clock.now - STEADY_S - 2 * CHECK_INTERVAL_S)
        is_returning = any(port.down_until < math.inf for port in recently_down)
        if is_returning or (self._health.flaps and is_training):
            self.check_soon()

    def _poll_ports(self) -> None:
        uses = {}
        for state in self._in_phase(SlotPhase.RUNNING):
            uses[state.slot, state.generation] = NcclUse.SETUP if self.round.pinged_step < 0 else NcclUse.TRAINING
        self._health.poll_ports(uses)

    def _change(self, index: int, **changes) -> None:
        state = self._states[index]
        self._states[index] = state = replace(state, change=state.change + 1, **changes)
        self._changed.append(state)

    def _flush(self) -> None:
        if self._changed:
            states = tuple(self._changed)
            self._changed.clear()
            self.send(Reported(self.name, states))

    def _in_phase(self, *phases: SlotPhase) -> list[SlotState]:
        return [state for state in self._states if state.phase in phases]

    # ---- directives -------------------------------------------------------------------------------------------

    def direct(self, directive: Directive) -> None:
        if self.cut_off_at is None:
            self._directive = directive
            self._follow_soon()

    def _follow_soon(self) -> None:
        if not self._is_following:
            self._is_following = True
            self.clock.after(LATENCY_S, self._follow)

    def _follow(self) -> None:
        self._is_following = False
        directive = self._directive
        if not self.is_alive or directive is None:
            return
        self._probes.follow(directive)
        self.daemon.follow(directive.daemon_orders)
        self.pair_tester.follow(directive.pair_test)
        if directive.kill or directive.generations:
            self._replace_processes(directive)
        match directive.phase:
            case Phase.RUN:
                self._run(directive)
            case Phase.ABORT:
                self._abort(directive)
            case Phase.RELEASE:
                self._release()
            case Phase.END:
                self._end(directive)
        self._flush()

    def _replace_processes(self, directive: Directive) -> None:
        started = {}
        for index, state in enumerate(self._states):
            kills = [kill for kill in directive.kill if (kill.slot, kill.generation) == (state.slot, state.generation)]
            if kills and state.phase is not SlotPhase.GONE and index not in self._stuck:
                self._change(index, phase=SlotPhase.GONE, exit=ExitRecord(-15, killed_by=kills[0].why))
            generation = directive.generations.get(state.slot, 0)
            if generation > state.generation and self._states[index].phase is SlotPhase.GONE:
                self._states[index] = SlotState(state.slot, index, generation, SlotPhase.STARTING)
                started[index] = generation
        if started:
            self.clock.after(FORK_S, partial(self._start, started))

    def _start(self, generations: dict[int, int]) -> None:
        for state in self._in_phase(SlotPhase.STARTING):
            if generations.get(state.index) == state.generation:
                self._change(state.index, phase=SlotPhase.AT_BARRIER, port=PORT, reuse=Reuse.SINGLE_USE)
        if self._directive is not None and self._directive.phase is Phase.ABORT:
            self._skip_round(self._directive.round)
        self._flush()

    def _run(self, directive: Directive) -> None:
        if directive.assignments and (self.round is None or self.round.index < directive.round):
            self._enter(directive)
        round = self.round
        if round is None or round.index != directive.round:
            return
        round.train_on(directive.called_off)
        for state in self._running_in(round):
            if directive.hold and (state.passed is None or state.called_off < directive.called_off):
                self._answer_hold(state, directive)
            if directive.locate and state.position is None:
                self._locate(state)
        if directive.stop_step > 0:
            round.stop_after(directive.stop_step, is_tentative=directive.tentative)

    def _answer_hold(self, state: SlotState, directive: Directive) -> None:
        """Report the last step. Before a tentative stop, a rank writes a small file, which fits into a full quota."""
        failure, why = self.attempt.life.write_error(self.node) or (None, "")
        unwritable = why if directive.tentative and failure is not ShardFailure.NO_SPACE else ""
        passed = self.round.pinged_step
        self._change(state.index, passed=passed, called_off=directive.called_off, awaits_stop=-1, unwritable=unwritable)

    def _enter(self, directive: Directive) -> None:
        self.round = round = self.attempt.round_of(directive)
        self.ranks = [assignment.rank for assignment in directive.assignments]
        assert len(self.ranks) == RANKS_PER_NODE, f"only a part of {self.node} has ranks"
        for state, rank in zip(self._states, self.ranks, strict=True):
            assert (state.phase, state.reuse) == (SlotPhase.AT_BARRIER, Reuse.SINGLE_USE), state
            self._change(state.index, phase=SlotPhase.RUNNING, round=round.index, port=0)
            round.enter(rank, self)
        self._poll_ports()

    def _abort(self, directive: Directive) -> None:
        self._skip_round(directive.round)
        if self.round is not None and self._left_round < self.round.index:
            self._left_round = self.round.index
            self.round.abort()
            self.clock.after(LEAVE_S, self._leave)
        if directive.has_failed and directive.round > self._checked_round:
            self._checked_round = directive.round
            self.send(self._health.report(directive.round))

    def _skip_round(self, index: int) -> None:
        for state in self._in_phase(SlotPhase.AT_BARRIER):
            if state.round < index:
                self._change(state.index, round=index)

    def _leave(self) -> None:
        step = self.round.pinged_step
        for state in self._in_phase(SlotPhase.RUNNING, SlotPhase.RETURNED):
            if state.index not in self._stuck:
                self._change(state.index, phase=SlotPhase.AT_BARRIER, port=PORT, reuse=Reuse.SPENT, step=step)
        self._flush()

    def _release(self) -> None:
        for index in self._stuck:
            if self._states[index].phase is not SlotPhase.GONE:
                self._change(index, phase=SlotPhase.GONE, exit=ExitRecord(-9, killed_by="it is left behind"))
        for state in self._in_phase(SlotPhase.RETURNED, SlotPhase.AT_BARRIER):
            self._change(state.index, phase=SlotPhase.OUTSIDE, functions=1)
            self._change(state.index, phase=SlotPhase.GONE, exit=ExitRecord(0))

    def _end(self, directive: Directive) -> None:
        if self.round is not None:
            self.round.abort()
        for state in self._states:
            if state.phase is not SlotPhase.GONE:
                self._change(state.index, phase=SlotPhase.GONE, exit=ExitRecord(directive.code))

    # ---- what the ranks do ------------------------------------------------------------------------------------

    def _running_in(self, round: Round) -> list[SlotState]:
        return [state for state in self._in_phase(SlotPhase.RUNNING) if state.round == round.index]

    def await_stop(self, round: Round) -> None:
        for state in self._running_in(round):
            self._change(state.index, awaits_stop=round.step)
        self._flush()

    def return_from(self, round: Round, *, left: bool) -> None:
        for state in self._running_in(round):
            self._change(state.index, phase=SlotPhase.RETURNED, step=round.pinged_step, left=left)
        self._flush()

    def report_failure(self, round: Round) -> None:
        """Report the ranks that raise an error or die."""
        facts = {"step": round.pinged_step, "before_restore": round.is_before_restore}
        states = self._running_in(round)
        self.clock.chance.shuffle(states)
        for state in states:
            rank = self.ranks[state.index]
            if error := round.failure.raised.get(rank):
                fault = replace(
                    fault_of(error), slot=state.slot, generation=state.generation, round=round.index, **facts
                )
                self._change(state.index, fault=fault, **facts)
            elif exit := round.failure.killed.get(rank):
                self._change(state.index, phase=SlotPhase.GONE, exit=exit, **facts)
        self._flush()

    def time_out(self, round: Round, waits_since: float) -> None:
        """Report a hang if the ranks are still in the same wait, once the probes let the timeout count."""
        if not self.is_alive or round.waits_since != waits_since:
            return
        again = partial(self.time_out, round, waits_since)
        if self._probes.may_expire(again, anew_s=round.hang_s):
            round.give_up_stall()
            self._report_hang(round)

    def _report_hang(self, round: Round) -> None:
        """Report that the ranks' timeout has expired, in the words of the agent's own check."""
        now = self.clock.now
        step = round.pinged_step
        since = now - round.hang_s - LATENCY_S
        progress = RankProgress(since, since, 0.0, step, entered=since, active=since)
        if step < 0:
            progress = RankProgress(
                since, None, now + 1, entered=since, collective=now, collective_limit_s=SETUP_HANG_S
            )
        found = check_hang(progress, now, Limits(self.attempt.settings), with_ping=True)
        assert found.soft, "the simulation and the agent agree on the timeout"
        for state in self._running_in(round):
            if round.failure.is_stuck and self.ranks[state.index] in round.failure.hung:
                self._stuck.add(state.index)
            if state.fault is None:
                fault = Fault(
                    state.slot, state.generation, round.index, FaultKind.SOFT_HANG, found.text,
                    step=step, stale_s=found.stale_s, timeout=found.timeout,
                )  # fmt: skip
                self._change(state.index, fault=fault, step=step, before_restore=round.is_before_restore)
        self._flush()

    def _locate(self, state: SlotState) -> None:
        round = self.round
        number = 1 + 100 * (round.step - round.first_step)
        if round.failure is not None and self.ranks[state.index] in round.failure.hung:
            position = Position(f"{MODEL}:88", "forward", entered=(("0", number - 1),), step=round.pinged_step)
        else:
            operation = Operation("0", "default_pg", "all_reduce", number, ((0, round.size - 1, 1),))
            position = Position(
                f"{SCRIPT}:40", "main", begun=(operation,), entered=(("0", number),), step=round.pinged_step
            )
        fault = state.fault
        if fault is not None and fault.kind is FaultKind.SOFT_HANG:
            fault = replace(fault, place=position.place, in_collective=bool(position.begun))
        self._change(state.index, position=position, fault=fault)

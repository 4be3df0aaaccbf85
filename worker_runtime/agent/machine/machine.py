"""The agent's state machine: events go in and actions come out. Pure.

1. The latest `Directive` of the highest controller incarnation is the desired state, and each slot is reconciled with
   it. A directive may therefore arrive twice, late, or after others were lost.
2. A rank whose round is over, or that has no rank assignment in the current round, is interrupted, not killed.
3. Without a controller the ranks keep training: hangs are detected, and exits are kept for the next controller. If none
   appears, the agent starts one (`failover.py`). It stops its ranks only after `controller_timeout`.
4. No process is started before a controller has sent the job's settings and a directive.
5. An unkillable process delays neither the end of the job nor the agent's exit: it is logged and left behind.

`AgentMachine` routes each event to the parts that own the state: `DesiredState`, `SlotTable`, `SlotWatchdog`,
`DirectoryProbes`, `ControllerWatch` and `Shutdown`. The parts collect their actions in a shared `Outbox`.
"""

import signal

from msgspec.structs import replace

from ....protocol.checkpoints import SaveReports
from ....protocol.exit_codes import ExitCode, code_of_signal
from ....protocol.faults import DYING, Fault, FaultKind
from ....protocol.host.signals import WARNINGS, GraceEnd
from ....protocol.log_events.faults import UnkillableEvent
from ....protocol.log_events.job import NoticeEvent
from ....protocol.log_events.processes import FrozenEvent, LinkEvent, StaleEvent
from ....protocol.messages.agent_rank import Entered, Exiting, Ready, Recovering, StillRunning
from ....protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotPhase, SlotState
from ....protocol.messages.log_line import LogLine
from ....protocol.names import AgentName, Slot
from ....protocol.reports.debugger import Debugging
from ....protocol.reports.position import Position
from ....protocol.reports.reuse import Reuse
from ....protocol.settings import Settings
from . import held_gil, late_start, long_work, unmodified
from .actions import Action, StartFailover
from .desired_state import DesiredState
from .failover import ControllerWatch
from .gathering import Outbox, may_wait
from .hang import ProgressBySlot
from .pending_exits import record_lingering, track_lingering
from .probes import DirectoryProbes
from .rank_messages import LiveMessage, apply_message
from .reconcile import JobTerms
from .recovery import end_recovery_steps, record_step
from .shutdown import Shutdown
from .slot import LateStart, LocalSlot
from .slot_table import SlotTable
from .watchdog import SlotWatchdog

LAG_LIMIT_S = 2.0
"""An agent that misses a deadline by more than this was suspended (SIGSTOP, `scontrol suspend`, a paused VM)."""

MachineMessage = LiveMessage | Exiting | StillRunning | Recovering | Debugging | SaveReports
"""The messages of a rank that the state machine handles."""


class AgentMachine:
    """The decisions of one agent. Each method that takes an event returns the resulting actions."""

    def __init__(
        self,
        agent: AgentName,
        terms: JobTerms,
        slots: int,
        first_index: int = 0,
        *,
        is_unmodified: bool = False,
        is_framework_detected: bool = False,
        order: int | None = None,
        evictable: bool = False,
        in_batch_job: bool = False,
        directories: tuple[str, ...] = (),
    ) -> None:
        """
        Args:
            terms: Has this agent's settings, until the controller's settings replace them.
            slots: The number of slots.
            first_index: The local rank of the first slot. Not 0 if a node has several agents.
            is_unmodified: The program appears to be an unmodified script; see `unmodified.py`.
            is_framework_detected: See `Hello`.
            order: See `ControllerWatch`.
            evictable: SIGTERM drains this node if `on_sigterm` is `auto`.
            in_batch_job: See `GraceEnd`.
            directories: See `DirectoryProbes`.
        """
        self._grace_end = GraceEnd(in_batch_job=in_batch_job)
        self._is_evictable = evictable
        self._in_batch_job = in_batch_job
        self._agent = agent
        self._indices = range(first_index, first_index + slots)
        self._outbox = Outbox()
        self.job = DesiredState(terms)
        self.table = SlotTable(self.job, self._outbox, is_unmodified=is_unmodified)
        self.slots = self.table.slots
        self._controller = ControllerWatch(order)
        self._probes = DirectoryProbes(agent, directories, self.job, self._controller, self._outbox)
        self._watchdog = SlotWatchdog(
            self.job, self.table, self._probes, self._outbox, times_first_start=not is_framework_detected
        )
        self._shutdown = Shutdown(self.job, self.table, self._controller, self._outbox)

    @property
    def directive(self) -> Directive:
        return self.job.directive

    @property
    def incarnation(self) -> int:
        return self.job.incarnation

    def start(self, now: float) -> list[Action]:
        """Create the agent's slots. They stay empty until the controller's first desired state arrives."""
        self._controller.absent_since = now
        self.table.create(self._agent, self._indices)
        return self._outbox.flush()

    def states(self) -> tuple[SlotState, ...]:
        return tuple(local.state for local in self.slots.values())

    # ---- processes --------------------------------------------------------------------------------------------

    def spawned(self, slot: Slot, generation: int, pid: int, now: float) -> list[Action]:
        """Handle the process that a `Spawn` action has started."""
        local = self.table.find(slot, generation)
        if local is None:
            return self._outbox.flush()
        if local.is_unmodified:
            self._outbox.add(*unmodified.spawned(local, pid, self._first_check_at(now)))
        else:
            local.change(pid=pid)
            self._outbox.report(local)
        return self._outbox.flush()

    def _first_check_at(self, now: float) -> float:
        """Return the time of the first hang check of a process that begins to train at `now`."""
        return now + self.job.limits.shortest_s

    def port_held(self, slot: Slot, generation: int, port: int, now: float) -> list[Action]:
        """Handle the port that a `HoldPort` action has reserved for a slot without a process."""
        local = self.table.find(slot, generation)
        if local is not None:
            self._outbox.add(*unmodified.port_held(local, port))
            self.table.reconcile(local, now)
        return self._outbox.flush()

    def rank_message(self, slot: Slot, generation: int, message: MachineMessage, step: int, now: float) -> list[Action]:
        """Handle a message from a rank, whose last pinged step is `step`."""
        if isinstance(message, SaveReports):
            return [SaveReports(message.reports)]  # still valid if the process has died since
        local = self.table.find(slot, generation)
        if local is None or not local.alive:
            return []
        if isinstance(message, Exiting | StillRunning):
            record_lingering(local, message, now, self.job.settings.exit_timeout)
            return []
        if isinstance(message, Recovering):
            record_step(local, message, now)
            actions = self._watchdog.check_recovery(local, now)
            if self._probes.holds_timeouts:
                return [*self._outbox.flush(), *actions]
            return actions
        if isinstance(message, Debugging):
            self._outbox.add(*local.report_change(debugger=message.state, step=step))
            self._watchdog.follow_debuggers(now)
            return self._outbox.flush()
        return self._handle_live_message(local, message, step, now)

    def _handle_live_message(self, local: LocalSlot, message: LiveMessage, step: int, now: float) -> list[Action]:
        if isinstance(message, Ready | Entered):
            end_recovery_steps(local, message, now)
        if isinstance(message, Ready):
            if local.killing:
                return []  # the process reached the restart barrier too late, and must not get a rank
            if local.is_unmodified and local.has_called_pretrain:
                local.held_ready = message
                return []
            local.change(reuse=message.reuse, has_own_group=message.has_own_group, spare_mode=message.spare_mode)
            # The other kinds of process are started only with their round.
            if message.has_read_rank and not (message.has_own_group or local.is_unmodified):
                local.change(fixed_rank=local.rank_variable)
            if message.reuse is Reuse.SINGLE_USE:
                local.began_single_use = True
            if local.is_unmodified:
                self.table.mark_resilient(local, now)
                return self._outbox.flush()
            if local.late_start is LateStart.PROLOGUE:
                self._outbox.add(*late_start.reach_function(local, self.job.directive, self.job.terms))
                return self._outbox.flush()
        self._outbox.add(*apply_message(local, message, step, self._first_check_at(now)))
        self.table.reconcile(local, now)
        if may_wait(message, local, self.slots.values(), self.job.directive):
            return self._outbox.flush_except_reports(now)
        return self._outbox.flush()

    def note_before_restore(self, slot: Slot, generation: int, is_before: bool) -> None:
        """Record whether a rank has yet to read its round's checkpoint. The slot's next report includes that."""
        local = self.table.find(slot, generation)
        if local is not None and local.state.before_restore != is_before:
            local.change(before_restore=is_before)

    def note_pretrain(self, slot: Slot, generation: int) -> None:
        """Record that a process has called Megatron's `pretrain()`. See `controller/core/phases/late_settings.py`."""
        if (local := self.table.find(slot, generation)) is not None:
            local.has_called_pretrain = True

    def note_trainer_exit(self, slot: Slot, generation: int, now: float) -> list[Action]:
        """Record that the interpreter below a wrapper has exited. Outside of a round, the wrapper may go on.

        A stop ends a shell script that has not asked for Megatron's adapter, as it would end an unmodified one.
        """
        local = self.table.find(slot, generation)
        if local is None or local.is_in_round or local.killing:
            return []
        is_stopped = local.after_function is not None and local.after_function.code == ExitCode.TERMINATED
        local.after_function = None
        if is_stopped and self.directive.is_attached_late:
            return local.kill("the job has stopped", hangs=False, logs=False)
        track_lingering(local, now)
        return []

    def note_unwinding(self, slot: Slot, generation: int, fault: Fault | None) -> None:
        """Record the exception after which an unmodified script cleans up, unless the agent's signal has caused it."""
        local = self.table.find(slot, generation)
        if local is not None and not local.killing:
            local.unwinding = fault
            local.is_observed = True

    def dying(self, slot: Slot, generation: int, step: int) -> list[Action]:
        """Handle a process that has started to die. Its exit code is known only when the kernel has freed its memory.

        Nothing is reported yet for an unmodified script, because its exit code may be 0, which means success.
        """
        local = self.table.find(slot, generation)
        if local is None or not local.alive:
            return self._outbox.flush()
        local.check_at = None
        if local.is_unmodified or local.late_start is LateStart.VACATING:
            return self._outbox.flush()
        # An exit after the resilient function is normal, and a kill by this agent is no new fault.
        is_expected = local.phase is SlotPhase.OUTSIDE or bool(local.killing)
        local.change(phase=SlotPhase.DYING, step=step)
        if local.state.fault is None and not is_expected:
            local.change(fault=local.new_fault(FaultKind.SIGNAL, DYING))
        self._outbox.report(local)
        return self._outbox.flush()

    def exited(self, slot: Slot, generation: int, record: ExitRecord, step: int, now: float) -> list[Action]:
        """Handle a process that has exited or could not be started."""
        local = self.table.find(slot, generation)
        if local is None or local.phase is SlotPhase.GONE:
            return self._outbox.flush()
        local.check_at = None
        if local.late_start is LateStart.VACATING:
            self.table.finish_vacating(local, now)
            return self._outbox.flush()
        if local.is_unmodified:
            self._outbox.add(*unmodified.exited(local, record, self.job.directive))
        else:
            local.change(phase=SlotPhase.GONE, step=step, exit=local.exit_record(record))
            self._outbox.report(local)
        self.table.reconcile(local, now)
        self._shutdown.leave_if_over()
        self._shutdown.leave_if_drained(now)
        return self._outbox.flush()

    def located(self, slot: Slot, generation: int, round: int, position: Position, stacks: str) -> list[Action]:
        """Handle the position and stack traces that a `LocateRank` action has found for a rank."""
        local = self.table.find(slot, generation)
        # Reading the stacks takes time, during which the process may have been replaced or entered another round.
        if local is None or local.state.round != round:
            return self._outbox.flush()
        # Both `held_gil.py` and the controller ask for stacks, and the answers look alike.
        if local.is_inspected:
            self._outbox.add(*held_gil.judge_stacks(local, position, stacks))
        else:
            local.stacks = stacks
            fault = local.state.fault
            if fault is not None and fault.kind is FaultKind.SOFT_HANG:
                fault = replace(fault, place=position.place, in_collective=bool(position.begun))
            local.change(position=position, fault=fault)
            self._outbox.report(local)
        return self._outbox.flush()

    def outlived(self, slot: Slot, generation: int, now: float) -> list[Action]:
        """Handle a killed or dying process that does not exit. Its slot stays occupied until the job ends."""
        local = self.table.find(slot, generation)
        if local is not None and local.phase is not SlotPhase.GONE and not local.stuck:
            local.stuck = True
            why = "it is blocked in the kernel (in a driver or on an unresponsive file server)"
            text = f"pid {local.state.pid} cannot be killed: {why}; this node may be faulty"
            self._outbox.add(LogLine.of(UnkillableEvent(text, level="error", slot=slot)))
            self.table.reconcile(local, now)
            self._shutdown.leave_if_over()
        return self._outbox.flush()

    def probe_returned(self, directory: str, now: float) -> list[Action]:
        """Handle the end of a `ProbeDirectory` action."""
        self._probes.note_return(directory)
        self._watchdog.follow_probes(now)
        return self._outbox.flush()

    def reads_changed(self, blocked_file: str | None, now: float) -> list[Action]:
        """Handle the beginning or the end of a blocked read; see `health/blocked_reads.py`."""
        self._probes.note_read(blocked_file, now)
        self._watchdog.follow_probes(now)
        return self._outbox.flush()

    # ---- the controller ---------------------------------------------------------------------------------------

    def welcomed(self, incarnation: int, settings: Settings, objection: str = "") -> list[Action]:
        """Handle a controller's acceptance of this agent.

        Args:
            settings: The job's settings, which replace the agent's.
            objection: Why this node cannot run ranks with these settings. Empty if it can.
        """
        self._outbox.add(*self.job.accept_controller(incarnation, settings))
        self._controller.stop_waiting()
        self._probes.repeat_report()
        self._shutdown.controller_connected(objection)
        return self._outbox.flush()

    def link_lost(self, now: float) -> list[Action]:
        """Handle the loss of the connection to the controller."""
        # A repeated loss must not restart the timeouts, and after the end of the job a loss is expected.
        if self._controller.is_connected and not self.job.is_dismissed:
            self._controller.controller_lost(self.job.settings.takeover_timeout, now)
            text = "lost the connection to the controller; training continues"
            self._outbox.add(LogLine.of(LinkEvent(text, level="warning")))
        return self._outbox.flush()

    def directed(self, incarnation: int, directive: Directive, now: float) -> list[Action]:
        """Reconcile all slots with a new desired state, unless it comes from an earlier controller."""
        job = self.job
        if incarnation < job.incarnation:
            text = f"ignored a message from controller incarnation {incarnation}; the current one is {job.incarnation}"
            return [LogLine.of(StaleEvent(text))]
        if job.is_over and directive.phase is not Phase.END:
            return self._outbox.flush()  # this agent has stopped its ranks by itself, which cannot be undone
        self._outbox.add(*job.replace(directive))
        self._watchdog.follow_debuggers(now)
        self._watchdog.follow_probes(now)
        self.table.early.follow(directive)
        self.table.follow_program_kind(now)
        self._release_held_ready(now)
        if directive.phase is Phase.RUN:
            job.update_limits()
        if not self.table.begun and not job.is_over:
            self._start_first_processes(now)
        self._shutdown.directive_changed()
        for local in self.slots.values():
            self.table.reconcile(local, now)
            self._apply_shorter_timeouts(local, now)
        self._shutdown.leave_if_over()
        self._shutdown.leave_if_drained(now)
        return self._outbox.flush()

    def _release_held_ready(self, now: float) -> None:
        for local in list(self.slots.values()):
            ready = local.held_ready
            if ready is not None and local.alive and not local.is_unmodified:
                local.held_ready = None
                self._outbox.add(*self._handle_live_message(local, ready, -1, now))

    def _start_first_processes(self, now: float) -> None:
        if self._shutdown.objection:
            self._shutdown.refuse_job(now)
        else:
            self.table.begin(now)

    def _apply_shorter_timeouts(self, local: LocalSlot, now: float) -> None:
        """Check a slot early if a directive has shortened its timeouts, because its process may already hang."""
        self._outbox.add(*self._watchdog.check_recovery(local, now))
        # The check moves to `now` and no earlier, because `tick` would take a missed deadline for a suspension.
        if local.check_at is not None and local.check_at > self._first_check_at(now):
            local.check_at = now

    # ---- stopping ---------------------------------------------------------------------------------------------

    def signalled(self, number: int, slot: Slot | None, now: float) -> list[Action]:
        """Handle a signal to the rank in `slot`, or to this agent if `slot` is None."""
        name = signal.Signals(number).name
        code = code_of_signal(number)
        is_warning = number in WARNINGS
        drains = number == signal.SIGTERM and self._drains_at_sigterm
        if slot is not None:
            # Slurm signals all processes of a node, in any order.
            drains = drains and self._in_batch_job
            # One signal to a job reaches many of its ranks, which must not count as repeated requests.
            return self.stop(code, f"{name} to rank {slot}", now, warns=is_warning, forces=False, drains=drains)
        if self._grace_end.matches(number, now):
            return []
        return self.stop(code, f"{name} to agent {self._agent}", now, warns=is_warning, drains=drains)

    @property
    def _drains_at_sigterm(self) -> bool:
        choice = self.job.settings.on_sigterm
        return choice == "drain" or (choice == "auto" and self._is_evictable)

    def stop(
        self, code: int, reason: str, now: float, *, warns: bool = False, forces: bool = True, drains: bool = False
    ) -> list[Action]:
        """Ask the controller, or the next one that connects, to stop the job. A second request kills all ranks.

        Args:
            warns: The signal is a scheduler's warning. It needs `exit_signal_handler`, and never stops the ranks
                without a controller.
            forces: The signal can count as a second request.
            drains: See `StopRequest`.
        """
        if warns and not self.job.settings.exit_signal_handler:
            return [LogLine.of(NoticeEvent(f"{reason}: ignored (exit_signal_handler=false)", level="warning"))]
        self._shutdown.request(code, reason, now, warns=warns, forces=forces, drains=drains)
        return self._outbox.flush()

    def abandoned(self, code: int, reason: str, now: float) -> list[Action]:
        """Stop the ranks because the job or its controller has ended without notifying this agent."""
        if not self.job.is_dismissed:
            self._shutdown.stop_locally(code, reason, now)
        return self._outbox.flush()

    def refused(self, reason: str, now: float) -> list[Action]:
        """Stop the ranks because this agent can never join the job."""
        self._shutdown.stop_locally(int(ExitCode.USAGE), reason, now)
        return self._outbox.flush()

    # ---- time -------------------------------------------------------------------------------------------------

    def deadline(self) -> float | None:
        """Return when `tick` has to be called."""
        times = [self._controller.failover_at, self._shutdown.deadline, self.table.kill_at, self._outbox.deadline]
        times += self._watchdog.deadlines()
        if self._controller.absent_since is not None and not self.job.is_dismissed:
            times.append(self._controller.absent_since + self.job.settings.controller_timeout)
        return min((at for at in times if at is not None), default=None)

    def slots_to_check(self, now: float) -> list[Slot]:
        """Return the slots whose progress `tick(now)` needs: all watched slots if any hang check is due."""
        watched = {local.slot: local.check_at for local in self.slots.values() if local.check_at is not None}
        # If one rank is hung, the others are checked early too; see `NEARLY` in `hang.py`.
        if any(check_at <= now for check_at in watched.values()):
            return list(watched)
        return []

    def tick(self, pages: ProgressBySlot, now: float) -> list[Action]:
        """Act on all expired deadlines. `pages` has the progress of at least the slots of `slots_to_check`."""
        due = self.deadline()
        if due is not None and now - due > LAG_LIMIT_S:
            self._discount_suspension(now - due, now)
        self._watchdog.check(pages, now)
        if self._controller.is_failover_due(now):
            self._outbox.add(StartFailover())
        self._shutdown.check_timeouts(now)
        self.table.kill_remaining(now)
        return self._outbox.flush()

    def _discount_suspension(self, gap_s: float, now: float) -> None:
        self._watchdog.discount_suspension(gap_s, now)
        self._controller.discount_suspension(gap_s)
        text = f"this agent was suspended for {gap_s:.1f} s; that time does not count toward timeouts"
        self._outbox.add(LogLine.of(FrozenEvent(text, level="warning")))

    def sampled(self, pages: ProgressBySlot, now: float) -> list[Action]:
        """Handle the periodic sample of all heartbeat pages, which shows long work and ranks that cannot abort."""
        self._watchdog.follow_debuggers(now)
        self._probes.note_pages(pages, now)
        self._watchdog.follow_probes(now)
        self._watchdog.check_sample(pages, now)
        job = self.job
        connected = self._controller.is_connected
        actions = long_work.sample(self.slots.values(), pages, job.directive, job.limits, now, connected=connected)
        self._outbox.add(*actions)
        if self._outbox.is_empty:
            return []
        return self._outbox.flush()

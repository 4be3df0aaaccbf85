"""The slots of one agent: starts, replaces and kills their processes to match the desired state. Pure."""

import signal
from math import inf

from ....protocol.log_events.faults import UnkillableEvent
from ....protocol.log_events.job import ProgramEvent
from ....protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotPhase
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND, AgentName, Slot, slot_name
from ....protocol.reports.reuse import Reuse
from ....protocol.reports.spares import SpareMode
from ....protocol.settings import Settings
from . import late_start, unmodified
from .actions import Action, DiscardSuccessor, ForkSuccessor, HoldPort, KillProcess, Spawn
from .desired_state import DesiredState
from .early_variables import EarlyVariables
from .gathering import Outbox
from .pending_exits import track_lingering
from .reconcile import has_read_others_rank, may_leave_function, note_role, position_actions, reconcile_slot
from .slot import LateStart, LocalSlot

SPARE_EXIT_S = 5.0
"""The least time for the `finally` blocks and exit handlers of hot spares that have waited until the job's end."""


class SlotTable:
    """Owns an agent's slots, and starts and kills their processes. The methods add their actions to `outbox`."""

    def __init__(self, job: DesiredState, outbox: Outbox, *, is_unmodified: bool) -> None:
        self._job = job
        self._outbox = outbox
        self.slots: dict[Slot, LocalSlot] = {}
        self.early = EarlyVariables()
        self._successors = SuccessorOrders()
        self.is_unmodified = is_unmodified
        """Whether the program is treated as an unmodified script; see `unmodified.py`."""
        self._is_known_resilient = False
        self.begun = False
        """Whether the first processes have been started."""
        self.kill_at: float | None = None
        """When to kill the processes that are still alive after the end of the job."""

    @property
    def all_gone(self) -> bool:
        return all(local.phase is SlotPhase.GONE for local in self.slots.values())

    def create(self, agent: AgentName, indices: range) -> None:
        for index in indices:
            slot = slot_name(agent, index)
            # `startup_timeout` does not run until `begin` sets the start time.
            self.slots[slot] = LocalSlot.new(slot, index, 1, inf, is_unmodified=self.is_unmodified)

    def find(self, slot: Slot, generation: int) -> LocalSlot | None:
        """Return the agent's state for `slot`, or None if the slot is unknown or has another `generation`."""
        local = self.slots.get(slot)
        return local if local is not None and local.generation == generation else None

    def kill_reason(self, slot: Slot, generation: int) -> str:
        """Return why this process is being killed; empty if it is not."""
        local = self.find(slot, generation)
        return local.killing if local is not None else ""

    def begin(self, now: float) -> None:
        """Start the first process of each slot, unless their environment variables are still unknown."""
        # An unmodified script need not wait, because its process starts only with a rank assignment.
        if self.early.are_awaited and not self.is_unmodified:
            return
        self.begun = True
        for local in self.slots.values():
            local.spawned = now
            self._fill(local, spare=False)

    def follow_program_kind(self, now: float) -> None:
        """Adopt the controller's view of whether the script is unmodified, unless it called a resilient function."""
        job = self._job
        if job.directive.plain is None or self._is_known_resilient or job.is_over:
            return
        self.is_unmodified = job.directive.plain
        for local in self.slots.values():
            if not self.begun:
                local.change(plain=self.is_unmodified)
            elif self.is_unmodified:
                self._outbox.add(*self.early.adopt(local, job.directive, now + job.limits.shortest_s))
            elif local.is_unmodified and job.directive.is_attached_late:
                self._outbox.add(*unmodified.withdraw(local))

    def mark_resilient(self, local: LocalSlot, now: float) -> None:
        """Handle a call of a resilient function by a process that was started as an unmodified script."""
        self._outbox.add(*unmodified.enter(local, self._job.directive, self._job.terms))
        self._is_known_resilient = True
        if not self.is_unmodified:
            return
        self.is_unmodified = False
        text = "the script calls a resilient function that was not detected at launch, so hot spares start only now"
        self._outbox.add(LogLine.of(ProgramEvent(f"{text}; pass --no-plain to start them at launch")))
        for other in list(self.slots.values()):
            self.reconcile(other, now)

    def reconcile(self, local: LocalSlot, now: float) -> None:
        """Move one slot toward the desired state."""
        self._reconcile_process(local, now)
        current = self.slots[local.slot]  # of the next generation, if the process has just been replaced
        self._outbox.add(*self._successors.reconcile(current, self._job.directive, self._job.settings))

    def _reconcile_process(self, local: LocalSlot, now: float) -> None:
        job = self._job
        directive = job.directive
        over = job.is_over
        note_role(local, directive)
        generation = directive.generations.get(local.slot, 0)
        # After the function has completed, the job also waits for every process that is not going to be replaced.
        is_awaited = over or (directive.phase is Phase.RELEASE and generation <= local.generation)
        if local.phase is SlotPhase.GONE and generation > local.generation and not over:
            # Only once the old process is gone, because until then it may hold the slot's GPU.
            self._replace(local, generation, now)
        elif late_start.is_needed_again(local, directive):
            self._replace(local, local.generation + 1, now)
        elif local.stuck and local.phase is not SlotPhase.GONE and is_awaited:
            self._leave_behind(local)
        elif not self.is_unmodified and unmodified.is_idle(local) and not over:
            # The script has turned out to call a resilient function, so an idle slot can hold a hot spare.
            self._outbox.add(*unmodified.make_room(local))
            self._replace(local, local.generation + 1, now)
        elif self.begun and not over and late_start.is_stranded(local, directive):
            self._outbox.add(*late_start.vacate(local))
        elif local.alive and local.late_start is not None:
            self._outbox.add(*late_start.reconcile_slot(local, directive, job.terms))
        elif not over and has_read_others_rank(local, directive) and may_leave_function(local, directive):
            self._outbox.add(*late_start.vacate(local))  # its successor starts as a hot spare
        elif local.alive:
            interrupted = local.interrupted
            self._outbox.add(*position_actions(local, directive))
            reconcile_process = unmodified.reconcile_slot if local.is_unmodified else reconcile_slot
            self._outbox.add(*reconcile_process(local, directive, job.terms))
            if local.interrupted != interrupted:
                local.interrupted_at = now
            track_lingering(local, now)
            if over and self.kill_at is None:
                self.kill_at = now + self._grace_s()

    def _grace_s(self) -> float:
        """Return the time in which the processes have to exit after the end of the job."""
        grace_s = self._job.settings.termination_grace_time
        if all(_is_waiting_spare(local) for local in self.slots.values() if local.alive):
            return max(grace_s, SPARE_EXIT_S)
        return grace_s

    def finish_vacating(self, local: LocalSlot, now: float) -> None:
        """Handle the exit of a process that `late_start.vacate` has killed."""
        local.change(phase=SlotPhase.GONE)
        self._replace(local, local.generation + 1, now)
        self.slots[local.slot].is_spare = local.is_spare

    def kill_remaining(self, now: float) -> None:
        """Kill all live processes if the grace period after the end of the job has expired."""
        if self.kill_at is None or now < self.kill_at:
            return
        self.kill_at = None
        for local in self.slots.values():
            if not local.alive:
                continue
            self._outbox.add(*local.kill("the job is over", hangs=False, logs=not _is_waiting_spare(local)))
            if local.is_unmodified and local.stopped == local.state.round != NO_ROUND:
                # The script already got SIGTERM for an orderly stop, whose longer grace period ends with the job.
                self._outbox.add(KillProcess(local.slot, local.generation, local.killing, at_once=True, logs=False))

    def kill_all_now(self, why: str) -> None:
        self.kill_at = None
        for local in self.slots.values():
            if local.alive:
                local.killing = local.killing or why
                self._outbox.add(KillProcess(local.slot, local.generation, why, at_once=True))

    def retire_unstarted(self) -> None:
        """Report all slots as gone if their first processes were never started."""
        if self.begun:
            return
        record = ExitRecord(0, killed_by="the job ended before this process was started")
        for local in self.slots.values():
            if local.phase is not SlotPhase.GONE:
                local.change(phase=SlotPhase.GONE, exit=record)
                self._outbox.report(local)

    def _fill(self, local: LocalSlot, *, spare: bool) -> None:
        """Prepare an empty slot for a rank assignment."""
        if local.is_unmodified:
            self._outbox.add(HoldPort(local.slot, local.generation))
        elif self._job.directive.has_own_group:
            local.late_start = LateStart.VACANT
            local.change(reuse=Reuse.SINGLE_USE)
            self._outbox.add(HoldPort(local.slot, local.generation))
        else:
            self._outbox.add(Spawn(local.slot, local.generation, spare))

    def _replace(self, local: LocalSlot, generation: int, now: float) -> None:
        assert local.phase is SlotPhase.GONE, "a slot has one process at a time"
        assert generation > local.generation, "late events of the old process must not match the new one"
        new = self.slots[local.slot] = LocalSlot.new(
            local.slot, local.state.index, generation, now, is_unmodified=self.is_unmodified
        )
        self._fill(new, spare=True)
        self._outbox.report(new)

    def _leave_behind(self, local: LocalSlot) -> None:
        """Report an unkillable process as gone. If it had started to exit, it keeps its exit code."""
        if local.after_function is not None:
            local.after_function.overdue = True
        text = f"pid {local.state.pid} cannot be killed and is left behind because the job is over"
        self._outbox.add(LogLine.of(UnkillableEvent(text, level="error", slot=local.slot)))
        local.check_at = None
        if not local.killing:  # the process started to die by itself, so its children are still alive
            why = "the process does not exit"
            self._outbox.add(KillProcess(local.slot, local.generation, why, at_once=True))
            # A process that had chosen its exit code is not reported as killed.
            if local.after_function is None or local.after_function.code is None:
                local.killing = why
        local.change(phase=SlotPhase.GONE, exit=local.exit_record(ExitRecord(-signal.SIGKILL)))
        self._outbox.report(local)


def _is_waiting_spare(local: LocalSlot) -> bool:
    return local.is_spare and local.state.spare_mode is SpareMode.WAITS


class SuccessorOrders:
    """Orders at most one successor for each slot and restart, and withdraws the order when the restart is over.

    A *successor* is a process that is forked during a rescue, and held until it is needed. It only makes the slot's
    next `Spawn` faster. That action comes at the same time with or without one, and the controller does not know of it.
    See `processes/successors.py` for what a held process does.
    """

    def __init__(self) -> None:
        self._ordered: set[Slot] = set()

    def reconcile(self, local: LocalSlot, directive: Directive, settings: Settings) -> list[Action]:
        if local.slot in self._ordered:
            if not _may_use_successor(local, directive):
                self._ordered.remove(local.slot)
                return [DiscardSuccessor(local.slot)]
        elif _expects_new_process(local, directive, settings):
            self._ordered.add(local.slot)
            return [ForkSuccessor(local.slot)]
        return []


def _expects_new_process(local: LocalSlot, directive: Directive, settings: Settings) -> bool:
    """Whether the slot will probably get a new process, but has to wait for its old one or for the next round."""
    if directive.phase is not Phase.ABORT or directive.drained or local.is_unmodified:
        return False
    if local.late_start is LateStart.VACANT:
        return True
    if not local.is_in_round and local.phase is not SlotPhase.DYING:
        return False
    return local.state.reuse is Reuse.SINGLE_USE or settings.restart_mode == "process"


def _may_use_successor(local: LocalSlot, directive: Directive) -> bool:
    if directive.drained:
        return False
    if directive.phase is Phase.RUN:
        is_starting = local.phase is SlotPhase.STARTING or local.late_start is LateStart.PROLOGUE
        return is_starting and not local.state.pid
    return directive.phase in (Phase.ABORT, Phase.HOLD)

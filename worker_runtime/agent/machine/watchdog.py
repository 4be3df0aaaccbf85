"""Enforces the timeouts of an agent's processes: hangs, startup, in-process recovery and exit. Pure."""

from collections.abc import Iterator
from dataclasses import replace

import msgspec

from ....protocol.faults import ExpiredTimeout, FaultKind, TimeoutSituation
from ....protocol.messages.controller_agent import Phase, SlotPhase
from ....protocol.names import NO_ROUND
from ....protocol.reports.debugger import DebuggerState
from ....protocol.settings import OFF
from . import held_gil
from .actions import Action
from .desired_state import DesiredState
from .gathering import Outbox
from .hang import NEARLY, ProgressBySlot, RankProgress, check_hang
from .pending_exits import EXITING_S, check_lingering, deadline
from .probes import DirectoryProbes
from .recovery import check_step, step_deadline, step_limit_s
from .slot import LocalSlot
from .slot_table import SlotTable

SAMPLE_GAP_S = 3.0
"""Pages are sampled at least once a second. After a gap of this length, the agent was probably suspended."""


class SlotWatchdog:
    """Enforces the hang, startup, recovery and exit timeouts of the slots in `table`. Adds its actions to `outbox`."""

    def __init__(
        self, job: DesiredState, table: SlotTable, probes: DirectoryProbes, outbox: Outbox, *, times_first_start: bool
    ) -> None:
        """times_first_start: `startup_timeout` applies before the first round too."""
        self._times_first_start = times_first_start
        self._job = job
        self._table = table
        self._probes = probes
        self._outbox = outbox
        self._resumed_at = 0.0
        """When this agent last resumed after it was suspended, or the file system last stalled."""
        self._sampled_at = 0.0
        self._samples_since = 0.0
        """Since when the pages have been sampled without a gap."""
        self._is_debugged = False

    def deadlines(self) -> Iterator[float | None]:
        """Yield the times at which `check` has to be called; None for a timeout that is not running."""
        yield self._probes.deadline()
        if self._probes.holds_timeouts:
            return
        for due in self._slot_deadlines():
            # A timeout that has waited for a probe is not late, which would look like a suspension of the agent.
            yield None if due is None else max(due, self._probes.released_at)

    def _slot_deadlines(self) -> Iterator[float | None]:
        settings = self._job.settings
        step_s = step_limit_s(settings, self._job.directive)
        for local in self._table.slots.values():
            yield local.check_at
            yield self._startup_deadline(local) if self._table.begun else None
            yield deadline(local, settings.exit_timeout) if local.alive else None
            yield step_deadline(local, step_s)

    def check(self, pages: ProgressBySlot, now: float) -> None:
        self.follow_debuggers(now)
        self.follow_probes(now)
        self._check_hangs(pages, now)
        for local in self._table.slots.values():
            self._outbox.add(*self._check_start(local, now))
            self._outbox.add(*self.check_recovery(local, now))
            self._outbox.add(*self._check_exit(local, now))

    def _check_exit(self, local: LocalSlot, now: float) -> list[Action]:
        """Log a process that is past its resilient function, or kill it if its exit is overdue."""
        settings = self._job.settings
        after = local.after_function
        is_exiting = local.alive and not local.killing
        is_overdue = after is not None and after.exits and now - after.since >= settings.exit_timeout
        if is_exiting and is_overdue and not self._probes.may_expire(now):
            return []
        return check_lingering(local, now, settings.exit_timeout, observe_only=settings.observe_only)

    def _check_start(self, local: LocalSlot, now: float) -> list[Action]:
        """Kill a process whose start is overdue."""
        if (due := self._startup_deadline(local)) is None or now < due:
            return []
        if not self._probes.may_expire(now):
            return []
        limit = f"within {self._job.settings.startup_timeout:g} s (startup_timeout)"
        return local.kill(f"did not reach the training code {limit}", timeout=ExpiredTimeout("startup_timeout"))

    def check_recovery(self, local: LocalSlot, now: float) -> list[Action]:
        """Return the actions for a recovery step that has failed or is overdue."""
        settings = self._job.settings
        limit_s = step_limit_s(settings, self._job.directive)
        due = step_deadline(local, limit_s)
        has_failed = local.recovering is not None and local.recovering.failed
        if due is not None and now >= due and not has_failed and not self._probes.may_expire(now):
            return []
        return check_step(local, now, limit_s, observe_only=settings.observe_only)

    def check_sample(self, pages: ProgressBySlot, now: float) -> None:
        """Look in a periodic sample of the pages for interrupted processes that cannot abort; see `held_gil.py`."""
        # Ranks that were suspended with the agent look silent, so their silence counts only from here.
        if now - self._sampled_at > SAMPLE_GAP_S or self._probes.is_stalled:
            self._samples_since = now
        self._sampled_at = now
        job = self._job
        # Either setting forbids killing a rank for its lack of progress.
        if job.settings.observe_only or job.settings.hard_timeout == OFF:
            return
        limit_s = step_limit_s(job.settings, job.directive)
        for local in self._table.slots.values():
            if local.slot in pages:
                actions = held_gil.check_silence(
                    local, pages[local.slot], now, limit_s=limit_s, not_before=self._samples_since
                )
                self._outbox.add(*actions)

    def discount_suspension(self, gap_s: float, now: float) -> None:
        """Exclude from all timeouts the `gap_s` for which this agent, and perhaps its ranks, were suspended."""
        self._resumed_at = now
        for local in self._table.slots.values():
            if local.phase is SlotPhase.STARTING:
                local.spawned += gap_s
            if local.after_function is not None:
                local.after_function.since += gap_s
            local.recovering_since = now

    def follow_debuggers(self, now: float) -> None:
        """Exclude from all timeouts the time since the last call, if a process of the job has been in a debugger."""
        job = self._job
        if self._is_debugged:
            self.discount_suspension(now - job.debugged_at, now)
            job.debugged_at = now
        self._is_debugged = job.directive.is_debugged or self._has_own_debugger()
        if self._is_debugged:
            job.debugged_at = now

    def follow_probes(self, now: float) -> None:
        """Review the probes. During a stall and at its end, all timeouts start again."""
        was_stalled = self._probes.is_stalled
        self._probes.review(now)
        if not was_stalled and not self._probes.is_stalled:
            return
        self._resumed_at = now
        self._job.debugged_at = now
        for local in self._table.slots.values():
            if local.phase is SlotPhase.STARTING:
                local.spawned = now
            if local.after_function is not None and local.after_function.exits:
                local.after_function.since = now
            if local.after_function is not None:
                local.after_function.remind_at = max(local.after_function.remind_at, now + EXITING_S)
            if local.check_at is not None:
                local.check_at = now + self._job.limits.shortest_s
            local.recovering_since = now

    def _has_own_debugger(self) -> bool:
        """Whether a running rank of this agent is at a debugger's prompt, which the controller may not know yet."""
        if self._job.directive.phase is not Phase.RUN:
            return False
        slots = self._table.slots.values()
        return any(local.alive and local.state.debugger is DebuggerState.AT_PROMPT for local in slots)

    def _startup_deadline(self, local: LocalSlot) -> float | None:
        if local.phase is not SlotPhase.STARTING or local.killing:
            return None
        if local.is_unmodified and not local.state.pid:
            return None  # the slot only reserves a port, and `spawned` is that of its first process
        directive = self._job.directive
        if directive.round == NO_ROUND and (directive.is_attached_late or not self._times_first_start):
            return None
        return local.spawned + self._job.settings.startup_timeout

    def _check_hangs(self, pages: ProgressBySlot, now: float) -> None:
        """Run the hang checks that are due. If a rank is hung, also report those that are close to their timeout."""
        watched = [local for local in self._table.slots.values() if local.check_at is not None and local.slot in pages]
        has_new_hang = False
        for local in watched:
            if local.check_at is not None and local.check_at <= now:
                has_new_hang |= self._check_hang(local, pages[local.slot], now)
        if not has_new_hang:
            return
        for local in watched:
            if local.state.fault is None:
                self._check_hang(local, pages[local.slot], now, NEARLY)

    def _check_hang(self, local: LocalSlot, progress: RankProgress, now: float, share: float = 1.0) -> bool:
        """Check one rank, and return whether it is newly hung. share: the fraction of each interrupt timeout to use"""
        fault = local.state.fault
        limits = self._job.limits
        is_hung = fault is not None and fault.kind is FaultKind.SOFT_HANG
        is_interrupted = local.interrupted >= local.state.round
        if local.state.own_handler and self._job.directive.ends and not is_interrupted:
            # The trainer saves by its own means and does not ping meanwhile. `preempt_time` bounds that instead.
            local.check_at = None if local.killing else now + limits.shortest_s
            return False
        # An interrupted rank cannot ping. But one that was hung before may keep executing Python, for example in a loop
        # that swallows the interrupt, so only its ping shows that it is still hung.
        with_ping = is_hung or not is_interrupted
        # A section may legitimately have run for long before the interrupt, so count the timeout from the interrupt.
        start = 0.0
        if not with_ping and (progress.has_own_limits or progress.is_starting or progress.has_trained):
            start = local.interrupted_at
        pause_until = max(progress.pause_until, self._resumed_at, start, local.waited_until)
        progress = replace(progress, pause_until=pause_until, watched_since=self._resumed_at)
        since = None
        if is_hung and is_interrupted:
            since = max(local.hangs_since, self._resumed_at)
        result = check_hang(progress, now, limits, with_ping=with_ping, hangs_since=since, share=share)
        # Check again by then at the latest, because the rank may start another activity or leave a pause early.
        soonest = now + limits.shortest_s
        local.check_at = None if local.killing else min(result.again_at, soonest)
        if not result.soft and not result.hard:
            return False
        if not self._probes.may_expire(now):
            local.check_at = None if local.killing else now
            return False
        if self._job.settings.observe_only:
            self._outbox.add(local.observed(result.text, result.timeout))
            local.check_at = soonest
            return False
        if held_gil.ignores_interrupt(local, progress, now) and not progress.stopped:
            # The rank probably waits for the one that ended the round, so it is not reported as hung.
            if result.hard:
                timeout = ExpiredTimeout("hard_timeout", situation=TimeoutSituation.HOLDS_GIL, label="at hard_timeout")
                self._outbox.add(*held_gil.replace_holder(local, now, timeout=timeout))
            return False
        # The first fault of a round stands, so a rank that hangs after an exception is not reported again.
        if fault is None:
            found = local.new_fault(FaultKind.SOFT_HANG if result.soft else FaultKind.HARD_HANG, result.text)
            runs = progress.interpreter_runs(now, limits)
            found = msgspec.structs.replace(
                found, stale_s=result.stale_s, step=progress.step, interpreter_runs=runs, timeout=result.timeout
            )
            if (position := local.state.position) is not None:  # another rank has timed out first
                found = msgspec.structs.replace(found, place=position.place, in_collective=bool(position.begun))
            local.hangs_since = now
            local.change(fault=found)
            self._outbox.report(local)
        if not result.hard:
            return fault is None
        # A stopped process cannot obey an interrupt, so there is nothing to wait for.
        if is_hung and not progress.stopped and now < (spared_until := self._spared_until(local)):
            local.check_at = None if local.killing else min(spared_until, now + limits.hard_s - limits.soft_s)
        else:
            self._outbox.add(*local.kill(result.text, timeout=result.timeout))
        return fault is None

    def _spared_until(self, local: LocalSlot) -> float:
        """Return when a rank that was reported as hung may be killed at the earliest.

        Only the controller orders an interrupt. If it is late, the rank still gets its time to obey, and to save.
        """
        job = self._job
        if local.interrupted >= local.state.round:
            return max(local.interrupted_at, self._resumed_at) + job.limits.hard_s - job.limits.soft_s
        if job.directive.phase is Phase.RUN:  # the controller has not reacted yet
            return max(local.hangs_since, self._resumed_at) + job.settings.barrier_timeout
        return 0.0

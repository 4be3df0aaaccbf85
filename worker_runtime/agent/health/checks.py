"""Runs a node's health checks before its first process starts, during training and after each fault.

After a fault the checks run while the ranks leave the round, so that they rarely delay the restart. During training
only the GPUs and their ports are checked, once a minute and after a new kind of Xid, and only changes are reported
(`updates.py`). `blocked_reads.py` watches the ranks' reads of files, whatever the settings are.
"""

import os
import time
from collections.abc import Mapping
from importlib import import_module

import trio

from ....protocol.blocking import run_abandonable
from ....protocol.host.notes import described
from ....protocol.host.text import excerpt
from ....protocol.log_events.job import CompatibilityEvent
from ....protocol.messages.controller_agent import SlotPhase
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND, Slot
from ....protocol.reports.node_health import (
    LASTING,
    UNKNOWN_DOMAIN,
    ActivePort,
    Damage,
    HealthFinding,
    NodeHealth,
    Problem,
    asks_nvml,
    checks_node,
)
from ...shared.beat_page import W_PING, W_STEP, W_USES_NCCL, round_of
from ..context import AgentContext
from ..processes.commands import run_command
from ..processes.rank_process import RankProcess
from .blocked_reads import watch_reads
from .gpus import GpuMonitor
from .returned_ports import NcclUse, Process, ReturnedPorts
from .updates import HealthUpdates, Progress, read_progress

BARRIER_SHARE = 0.5
"""The share of `barrier_timeout` that a check may take. The controller waits for the report for all of it."""
CANNOT_EXECUTE = (126, 127)
"""The shell's exit codes for a command that it cannot find or run."""
EVENT_AGE_S = 60.0
"""An event is harmless if the training still advances this much later. InfiniBand's retries end in about half of it."""
CHECK_INTERVAL_S = 60.0
EVENT_INTERVAL_S = 2.0
AFTER_FATAL_S = 5.0
"""How long NVML may take after a fatal error. The driver often hangs then, and the cause is known already."""

_EVENTS = (Problem.NOTE, Problem.LINK_FLAP)
_DEFECTS = (Problem.BROKEN_GPU, Problem.SUSPECT_GPU)


class NodeChecks:
    """Checks the node's GPUs and runs the site's command."""

    def __init__(
        self, context: AgentContext, environ: Mapping[str, str], processes: Mapping[Slot, RankProcess]
    ) -> None:
        self._context = context
        self._environ = environ
        self._processes = processes
        self._job = context.machine.job
        self._monitor: GpuMonitor | None = None
        self._domain = UNKNOWN_DOMAIN
        self._ports: tuple[ActivePort, ...] | None = None
        """The active ports at the first check."""
        self._returned_ports = ReturnedPorts()
        self._returned: tuple[int, tuple[str, ...]] = (NO_ROUND, ())
        """The round and the result of the latest poll of the ports."""
        self._uses_nvml = False
        self._nvml_thread = trio.CapacityLimiter(1)
        """A thread that is blocked in the driver keeps this, so that no further ones pile up."""
        self._conditions: list[HealthFinding] = []
        """What the latest check of the GPUs has found to be wrong."""
        self._defects: list[HealthFinding] = []
        """What the GPUs' events show to be broken, even if no check has finished since."""
        self._events: dict[HealthFinding, float] = {}
        """When each event was found that has been neither reported nor outlasted by the training."""
        self._updates = HealthUpdates(context.options.agent)
        self._checked_round = NO_ROUND
        self._pause = trio.CancelScope()
        """Covers the wait for the next check during training."""

    async def run(self) -> None:
        context = self._context
        context.nursery.start_soon(watch_reads, context, self._processes)
        while not self._job.incarnation:  # the job's settings come from the controller
            await context.changed.wait()
        settings = self._job.settings
        has_nvml = context.options.has_nvml
        self._uses_nvml = has_nvml and asks_nvml(settings)
        if not checks_node(settings, has_nvml=has_nvml):
            context.node_checked.set()
            return
        await self._check_node(NO_ROUND)
        context.node_checked.set()
        async with trio.open_nursery() as nursery:
            if settings.gpu_health_check:
                nursery.start_soon(self._watch_events)
                nursery.start_soon(self._watch_ports)
            while True:
                await self._check_until_fault()
                await self._check_node(self._job.directive.round)

    @property
    def _has_new_fault(self) -> bool:
        directive = self._job.directive
        return directive.has_failed and directive.round > self._checked_round

    # ---- during training --------------------------------------------------------------------------------------

    async def _check_until_fault(self) -> None:
        while True:
            steps = self._read_steps()
            self._pause = trio.move_on_after(CHECK_INTERVAL_S)
            with self._pause:
                while not self._has_new_fault:
                    await self._context.changed.wait()
                return
            if self._read_steps() != steps:
                oldest = trio.current_time() - EVENT_AGE_S
                self._events = {event: at for event, at in self._events.items() if at > oldest}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._hurry_at_fatal_fault, nursery.cancel_scope)
                await self._check_gpus()
                nursery.cancel_scope.cancel()

    async def _hurry_at_fatal_fault(self, check: trio.CancelScope) -> None:
        """Cancel a check that hangs on the GPU whose fatal error has ended the round."""
        while not (self._has_new_fault and self._has_fatal_error):
            await self._context.changed.wait()
        check.cancel()

    async def _watch_events(self) -> None:
        """Read the GPUs' Xid events, and report any change. If the driver blocks, only this task waits."""
        xid_count = 0
        while self._uses_nvml:
            await trio.sleep(EVENT_INTERVAL_S)
            monitor = self._monitor
            if monitor is None:
                continue
            try:
                self._defects = await run_abandonable(monitor.poll_events, self._context.used_gpus.copy())
                self._report_changes()
            except Exception as error:
                self._give_up_nvml(error)
            # A pause that has ended cannot be cut short, so the count waits for the next one.
            if monitor.xid_count > xid_count and not self._pause.cancel_called:
                xid_count = monitor.xid_count
                self._pause.cancel()

    async def _watch_ports(self) -> None:
        """Poll the ports in a task of their own, so that an adapter that blocks delays no Xid event."""
        while self._uses_nvml:
            if self._monitor is not None:
                down = await run_abandonable(self._monitor.poll_ports)
                ports = self._returned_ports.update(down, self._read_nccl_uses(), trio.current_time())
                self._returned = (self._job.directive.round, ports)
            await trio.sleep(EVENT_INTERVAL_S)

    def _read_nccl_uses(self) -> dict[Process, NcclUse]:
        uses: dict[Process, NcclUse] = {}
        for slot, local in self._context.machine.slots.items():
            process = self._processes.get(slot)
            if process is None or process.finished or not local.alive:
                continue
            words = process.beats.words
            # Without perdure's runtime, or before it, NCCL's use does not show.
            may_use_nccl = words[W_USES_NCCL] or local.is_unmodified or local.state.has_own_group
            has_rank = local.phase is SlotPhase.RUNNING and local.state.round == self._job.directive.round
            if local.phase is SlotPhase.STARTING or (has_rank and not words[W_PING]):
                use = NcclUse.SETUP
            elif not may_use_nccl:
                use = NcclUse.NONE
            else:
                use = NcclUse.TRAINING if has_rank else NcclUse.IDLE
            uses[slot, process.generation] = use
        return uses

    def _report_changes(self) -> None:
        if self._has_new_fault:
            return  # the check after the fault reports everything
        round = self._job.directive.round
        now = time.monotonic()
        findings = self._gpu_findings()
        ranks: dict[int, Progress] = {}
        if findings:
            ranks = self._read_progress(round, now)
        polled_round, ports = self._returned
        if polled_round != round:  # the processes may be new
            ports = ()
        update = self._updates.news(findings, round, ranks, now, ports)
        if update is not None:
            self._context.link.deliver(update)

    def _read_progress(self, round: int, now: float) -> dict[int, Progress]:
        ranks: dict[int, Progress] = {}
        for slot, process in self._processes.items():
            if process.finished or round_of(process.beats.words) != round:
                continue
            progress = read_progress(process.beats, now)
            if progress is not None:
                ranks[int(slot.rpartition("/")[2])] = progress
        return ranks

    def _read_steps(self) -> list[int]:
        return [process.beats.words[W_STEP] for process in self._processes.values() if not process.finished]

    # ---- at the start and after a fault -----------------------------------------------------------------------

    async def _check_node(self, round: int) -> None:
        command = self._job.settings.node_health_command
        of_command: list[HealthFinding] = []
        async with trio.open_nursery() as nursery:
            # Of several agents on a node, only one runs the command.
            if command is not None and self._context.options.first_index == 0:
                nursery.start_soon(self._check_with_command, command, of_command)
            await self._check_gpus()
            # A stopping job does not wait for the command, and must not keep a rescue from a broken GPU.
            if round != NO_ROUND and any(finding.problem is Problem.BROKEN_GPU for finding in self._gpu_findings()):
                self._report(round, of_command)
        self._report(round, of_command)
        self._events = {}
        self._checked_round = round

    def _report(self, round: int, of_command: list[HealthFinding]) -> None:
        findings = (*self._events, *self._gpu_findings(), *of_command)
        self._updates.note_reported(findings)
        ports = self._ports if round == NO_ROUND else None
        self._context.link.deliver(NodeHealth(self._context.options.agent, round, findings, self._domain, ports))

    # ---- the checks -------------------------------------------------------------------------------------------

    def _gpu_findings(self) -> list[HealthFinding]:
        """Return the latest check's findings, and any worse damage that the events have shown since."""
        checked = {each.index: each.damage for each in self._conditions if each.problem in _DEFECTS}
        newer = [each for each in self._defects if each.damage > checked.get(each.index, Damage.NONE)]
        return [*newer, *self._conditions]

    @property
    def _has_fatal_error(self) -> bool:
        return any(finding.damage >= Damage.FATAL for finding in self._defects)

    @property
    def _limit_s(self) -> float:
        return BARRIER_SHARE * self._job.settings.barrier_timeout

    async def _check_gpus(self) -> None:
        if not self._uses_nvml:
            return
        limit_s = self._limit_s
        if self._has_fatal_error:
            limit_s = min(limit_s, AFTER_FATAL_S)
        try:
            with trio.fail_after(limit_s):
                found = await run_abandonable(self._ask_nvml, limiter=self._nvml_thread)
        except trio.TooSlowError:
            found = [finding for finding in self._conditions if finding.problem in LASTING]
            found.append(HealthFinding(Problem.DOUBT, f"NVML has not answered within {limit_s:g} s"))
        except Exception as error:
            self._give_up_nvml(error)
            return
        self._conditions = [finding for finding in found if finding.problem not in _EVENTS]
        self._events |= {finding: trio.current_time() for finding in found if finding.problem in _EVENTS}

    def _give_up_nvml(self, error: Exception) -> None:
        self._uses_nvml = False
        self._conditions = []
        text = f"GPUs, NVLinks and NICs are not checked: {described(error)}"
        self._context.log(LogLine.of(CompatibilityEvent(text, level="warning"), once=True))

    def _ask_nvml(self) -> list[HealthFinding]:
        options = self._context.options
        if self._monitor is None:
            self._monitor = GpuMonitor(import_module("pynvml"), options.environ, options.local_ranks)
        domain = self._monitor.read_domain()
        if domain != UNKNOWN_DOMAIN:  # otherwise the last answer is the best guess
            self._domain = domain
        if not self._job.settings.gpu_health_check:
            return []  # only the NVLink domain is needed
        if self._ports is None:
            self._ports = self._monitor.active_ports()
        return list(self._monitor.check(self._context.used_gpus.copy()))

    async def _check_with_command(self, command: str, findings: list[HealthFinding]) -> None:
        try:
            code, last_line = await run_command(["/bin/sh", "-c", command], self._environ, self._limit_s)
        except OSError as error:
            findings.append(HealthFinding(Problem.DOUBT, f"node_health_command: {error}"))
            return
        if code:
            text = f"node_health_command exited with code {code}: {excerpt(last_line) or 'no output'}"
            problem = Problem.BAD_NODE
            # A command that was found at the start may be missing only during an outage of its file system.
            if code == os.EX_TEMPFAIL or (code in CANNOT_EXECUTE and self._context.node_checked.is_set()):
                problem = Problem.DOUBT
            findings.append(HealthFinding(problem, text))

"""Runs a node's health checks before its first process starts and after each fault, and reports them.

After a fault the checks run while the ranks leave the round, so that they rarely delay the restart.
"""

import os
from collections.abc import Mapping
from importlib import import_module

import trio

from ....protocol.blocking import run_abandonable
from ....protocol.host.notes import described
from ....protocol.host.text import excerpt
from ....protocol.log_events.job import CompatibilityEvent
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND, Slot
from ....protocol.reports.node_health import UNKNOWN_DOMAIN, HealthFinding, NodeHealth, Problem, asks_nvml, checks_node
from ...shared.beat_page import W_STEP
from ..context import AgentContext
from ..processes.commands import run_command
from ..processes.rank_process import RankProcess
from .gpus import GpuMonitor

BARRIER_SHARE = 0.5
"""The share of `barrier_timeout` that a check may take. The controller waits for the report for all of it."""
CANNOT_EXECUTE = (126, 127)
"""The shell's exit codes for a command that it cannot find or run."""
EVENT_AGE_S = 60.0
"""An event is harmless if the training still advances this much later. InfiniBand's retries end in about half of it."""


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
        self._uses_nvml = False
        self._nvml_thread = trio.CapacityLimiter(1)
        """A thread that is blocked in the driver keeps this, so that no further ones pile up."""
        self._findings: list[HealthFinding] = []
        """What has been found, and has been neither reported nor outlasted by the training."""

    async def run(self) -> None:
        context = self._context
        while not self._job.incarnation:  # the job's settings come from the controller
            await context.changed.wait()
        settings = self._job.settings
        has_nvml = context.options.has_nvml
        self._uses_nvml = has_nvml and asks_nvml(settings)
        if not checks_node(settings, has_nvml=has_nvml):
            context.node_checked.set()
            return
        round = NO_ROUND
        while True:
            await self._check_node(round)
            context.node_checked.set()
            round = await self._await_fault(after=round)

    async def _await_fault(self, after: int) -> int:
        """Return the next round that fails. Until then, forget the events that the training outlasts."""
        while True:
            steps = self._read_steps()
            with trio.move_on_after(EVENT_AGE_S):
                while not self._job.directive.has_failed or self._job.directive.round <= after:
                    await self._context.changed.wait()
                return self._job.directive.round
            if self._read_steps() != steps:
                self._findings = []
                await self._check_gpus()

    def _read_steps(self) -> list[int]:
        return [process.beats.words[W_STEP] for process in self._processes.values() if not process.finished]

    async def _check_node(self, round: int) -> None:
        command = self._job.settings.node_health_command
        async with trio.open_nursery() as nursery:
            # Of several agents on a node, only one runs the command.
            if command is not None and self._context.options.first_index == 0:
                nursery.start_soon(self._check_with_command, command)
            await self._check_gpus()
            # A stopping job does not wait for the command, and must not keep a rescue from a broken GPU.
            if round != NO_ROUND and any(finding.problem is Problem.BROKEN_GPU for finding in self._findings):
                self._report(round)
        self._report(round)
        self._findings = []

    def _report(self, round: int) -> None:
        self._context.link.deliver(NodeHealth(self._context.options.agent, round, tuple(self._findings), self._domain))

    @property
    def _limit_s(self) -> float:
        return BARRIER_SHARE * self._job.settings.barrier_timeout

    async def _check_gpus(self) -> None:
        if not self._uses_nvml:
            return
        try:
            with trio.fail_after(self._limit_s):
                found = await run_abandonable(self._ask_nvml, limiter=self._nvml_thread)
            self._findings += found
        except trio.TooSlowError:
            self._findings.append(HealthFinding(Problem.DOUBT, f"NVML has not answered within {self._limit_s:g} s"))
        except Exception as error:
            self._uses_nvml = False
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
        return list(self._monitor.check(self._context.used_gpus.copy()))

    async def _check_with_command(self, command: str) -> None:
        try:
            code, last_line = await run_command(["/bin/sh", "-c", command], self._environ, self._limit_s)
        except OSError as error:
            self._findings.append(HealthFinding(Problem.DOUBT, f"node_health_command: {error}"))
            return
        if code:
            text = f"node_health_command exited with code {code}: {excerpt(last_line) or 'no output'}"
            problem = Problem.BAD_NODE
            # A command that was found at the start may be missing only during an outage of its file system.
            if code == os.EX_TEMPFAIL or (code in CANNOT_EXECUTE and self._context.node_checked.is_set()):
                problem = Problem.DOUBT
            self._findings.append(HealthFinding(problem, text))

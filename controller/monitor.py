"""Keeps the job's history and live status, and logs its progress. It only reads the core's state.

Monitoring must never end a job, so a bug here is logged once, recorded as a gap, and otherwise ignored.
"""

import contextlib
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from heapq import nlargest, nsmallest
from pathlib import Path
from statistics import median

import trio

from ..protocol.blocking import run_abandonable
from ..protocol.host.process_id import this_process
from ..protocol.host.text import USER_TEXT_LIMIT, shortened
from ..protocol.host.tracebacks import format_without_source
from ..protocol.log_events.base import LogEvent
from ..protocol.log_events.processes import HistoryEvent
from ..protocol.names import NO_ROUND, AgentName
from ..protocol.reports.restart_times import RanksStarted
from ..protocol.reports.round_progress import LongPass, RanksStopped, RoundProgress
from ..protocol.reports.stacks import AgentStacks, RequestStacks
from .core.job import Job
from .core.policies.nodes.stragglers import is_severe
from .core.policies.placement import spares
from .core.policies.results import skips
from .core.policies.stops import stop_cause
from .core.saves.ownership.framework_failures import describe_stall
from .core.saves.tracking.lead_time import Pace
from .core.state.commands import Command, Log
from .core.state.events import Event, SetbackFound
from .core.state.phase import ENDING, IN_THE_FUNCTION
from .core.stragglers.search import StragglerDetector
from .cost_lines import CostLines, new_cost_lines
from .history.progress import AGE_SHARE, ProgressTracker, rank_times
from .history.reader import HistoryReader
from .history.recorder import HistoryRecorder, line_record
from .history.records import (
    STATUS_INTERVAL_S,
    ControllerReplaced,
    HistoryError,
    LiveStatus,
    RecordsLost,
    RoundFailed,
    SlowRank,
)
from .history.restart_meter import RestartMeter
from .history.risk import read_setback, setback_if_killed, work_at_risk
from .history.waits import NAMED, waiting_for
from .history.writer import HistoryWriter
from .lingering_ranks import LingeringRanks, is_after_training
from .log.logbook import Logbook
from .model.build import build_model
from .model.types import Goodput, JobModel
from .progress_lines import ProgressLines

RANK_TIMES_INTERVAL_S = 600.0
"""The longest time between two records of the ranks' work times."""

RESTORE_S = 600.0
"""How long a trainer that has never pinged is taken to be restoring its checkpoint."""
ACTIVITY_S = 10.0
"""A pause, section or stopped rank counts only if an agent has confirmed it within this time."""

SPARES_INTERVAL_S = 10.0
"""The longest time between two counts of the hot spares. Some exclusions change nothing that is cheap to watch."""

FLUSH_TIMEOUT_S = 1.0
READ_TIMEOUT_S = 4.0
READ_SHARE = 0.05
"""The largest share of its time in which the controller reads the history for the costs of faults."""

SLOWEST = 3
"""How many of the slowest ranks the live status names."""


class JobMonitor:
    """The history and live status of one controller. Create it before the core gets the controller's first event."""

    def __init__(self, job: Job, run_dir: Path, logbook: Logbook) -> None:
        self.stragglers = StragglerDetector()
        self._job = job
        self._run_dir = run_dir
        self._log = logbook
        self._recorder = HistoryRecorder(job)
        self._progress = ProgressTracker()
        self._restarts = RestartMeter(job.state, self._progress)
        self._writer = HistoryWriter(run_dir, lambda text: logbook.line(HistoryEvent(text, level="warning")))
        self._booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
        self._began = self._rank_times_at = self._waiting_since = self.now()
        self._wait: tuple[object, ...] = ()
        self._lines = ProgressLines()
        self._costs = CostLines(job.state.round.index)
        self._lingering = LingeringRanks(self._began)
        self._slowest: tuple[SlowRank, ...] = ()
        self._sample = 0
        self._round_seen = (NO_ROUND, 0.0)
        self._spares = 0
        self._spares_counted_for: tuple[int, ...] = ()
        self._counts = ProgressTracker()
        """Follows a trainer without pings. Its samples have no step numbers, so they are not recorded."""
        self._activity = ""
        self._activity_at = 0.0
        self._stopped: dict[AgentName, tuple[float, tuple[str, ...]]] = {}
        self._has_failed = False
        process = this_process()
        self._process = process.boot, process.pid, process.start

    def now(self) -> float:
        """Return the Unix time on a clock that never jumps."""
        return self._booted_at + time.clock_gettime(time.CLOCK_BOOTTIME)

    @property
    def step(self) -> int:
        """The latest step that the agents have reported for the current round, or -1."""
        latest = self._progress.latest
        if latest is None or latest.round != self._job.state.round.index:
            return -1
        return latest.step

    @property
    def pace(self) -> Pace | None:
        """None until a round of this attempt has reported a step."""
        if self._progress.latest is None:
            return None
        return Pace(self.step, self._progress.step_s)

    def decided(self, events: Sequence[Event], commands: Sequence[Command], at: float) -> None:
        """Record what the core has made of `events` at the time `at`."""
        if not events and not commands:
            return
        with self._contained():
            self._time_restart(at)
            records = self._recorder.decided(events, commands, at)
            self._writer.append(records)
            for record in records:
                if type(record) is RoundFailed:
                    self._lines.note_fault(record.round, record.at)
                    self._costs.note_fault(record.round, self.step)

    def _time_restart(self, at: float) -> None:
        line = self._restarts.follow(self._job.state, at)
        if line is not None:
            self._log.write(line)
            self._writer.append([line_record(line, at)])

    def log(self, event: LogEvent) -> None:
        """Write a line that does not come from the core to the log and to the history."""
        round = self._job.state.round
        self._log.write(line := Log.of(event, round.index if round.assignments else None))
        self.decided((), [line], self.now())

    def progressed(self, agent: AgentName, report: RoundProgress | RanksStopped | RanksStarted | LongPass) -> None:
        at = self.now()
        if isinstance(report, RanksStopped):
            self._stopped[agent] = at, report.slots
        elif isinstance(report, LongPass):
            self._lines.note_pass(report, at)
        elif isinstance(report, RanksStarted):
            with self._contained():
                self._restarts.receive(report, at)
                self._time_restart(at)
        elif 0 <= report.round <= self._job.state.round.index:
            with self._contained():
                if report.activity:
                    self._activity = report.activity
                    self._activity_at = at
                if report.is_count:
                    self._counts.report(agent, report, 0.0, at)
                else:
                    self._writer.append(self._progress.report(agent, report, self.stragglers.lost_s(report.round), at))
                    self._write(self._lines.after_progress(self._job.state, self._progress.latest))

    async def find_setback(self) -> list[Event]:
        """Return the event for a killed predecessor's setback. Call this before `run` publishes a newer status."""
        with trio.move_on_after(READ_TIMEOUT_S):
            setback = await run_abandonable(read_setback, self._run_dir)
            if setback is not None:
                return [SetbackFound(setback)]
        return []

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_costs)
            while True:
                self.refresh()
                await trio.sleep(STATUS_INTERVAL_S)

    async def _watch_costs(self) -> None:
        while True:
            began = trio.current_time()
            await self.log_costs()
            await trio.sleep(max(STATUS_INTERVAL_S, (trio.current_time() - began) / READ_SHARE))

    async def log_costs(self) -> None:
        """Log the cost of each fault that the training has caught up with. A slow disk delays only these lines."""
        sample = self._progress.latest
        if sample is None or not self._costs.is_due(sample) or self._job.state.phase in ENDING:
            return
        await self.flush()
        if not self._writer.wait(0.0):
            return
        model, lines = await run_abandonable(self._read_model)
        if self._job.state.phase in ENDING:  # `goodput` logs them
            return
        with self._contained():
            self._costs.await_next(model, sample)
            for line in lines:
                self._log.write(line)
                self._writer.append([line_record(line, self.now())])

    def _read_model(self) -> tuple[JobModel | None, list[Log]]:
        """Return the job's model unless its history is unreadable, and the costs that are not logged. This blocks."""
        with self._contained(), contextlib.suppress(HistoryError):
            attempts = HistoryReader(self._run_dir, keeps_victims=False).read()
            model = build_model(attempts, self.now())
            return model, list(new_cost_lines(attempts[-1], model))
        return None, []

    async def watch_lingering(self, send: Callable[[AgentName, RequestStacks], object]) -> None:
        """Sample the ranks' stacks after the training, and warn of ranks that stay at one line."""
        while True:
            with self._contained():
                for agent, request in self._lingering.requests(self._job.state, self.now()):
                    send(agent, request)
                if warning := self._lingering.conclude(self._job.state):
                    self.log(warning)
            await trio.sleep(STATUS_INTERVAL_S)

    def note_stacks(self, agent: AgentName, reply: AgentStacks) -> None:
        with self._contained():
            self._lingering.receive(agent, reply, self.now())

    def refresh(self) -> None:
        """Publish the live status, and record what is due by time."""
        with self._contained():
            at = self.now()
            if self._writer.end_gap(at):
                self._recorder.start_over()
                self._writer.append(self._recorder.decided((), (), at))
            self._writer.append(self._recorder.tick(at))
            self._restarts.sample_stop(self._job.state, at)
            self._time_restart(at)
            self._compare_ranks(at)
            status = self._status(at)
            self._writer.publish(status)
            self._write(self._lines.after_status(self._job.state, status))

    async def flush(self) -> None:
        """Wait up to FLUSH_TIMEOUT_S until the records are in the file, because this process is about to end."""
        self._writer.append(self._progress.flush())
        await run_abandonable(self._writer.wait, FLUSH_TIMEOUT_S)

    async def goodput(self) -> Goodput | None:
        """Return the ended job's goodput, and log the costs of its last faults. Call `flush` first.

        Return None if the history cannot be read within READ_TIMEOUT_S.
        """
        with trio.move_on_after(READ_TIMEOUT_S if self._writer.wait(0.0) else 0.0):
            model, lines = await run_abandonable(self._read_model)
            for line in lines:
                self._log.write(line)
            return None if model is None else model.goodput

    def close(self, *, is_replaced: bool) -> None:
        if is_replaced:
            self._writer.append([ControllerReplaced(self.now())])
        self._writer.close(FLUSH_TIMEOUT_S)

    @contextlib.contextmanager
    def _contained(self) -> Generator[None]:
        try:
            yield
        except Exception as error:
            if not self._has_failed:
                self._has_failed = True
                why = "a bug in perdure made records go missing from here on"
                text = f"{why}; the job continues\n{format_without_source(error)}"
                self._log.line(HistoryEvent(text, level="error"))
                self._writer.append([RecordsLost(self.now(), self.now(), why)])

    def _compare_ranks(self, at: float) -> None:
        """Take over a new sample of the straggler detector, whose rate already falls with the size of the job."""
        round = self._job.state.round
        if self.stragglers.samples == self._sample:
            return
        self._sample, work = self.stragglers.samples, self.stragglers.work_s(round.index)
        if not work:
            return
        usual_s = median(work.values())
        slowest = nlargest(SLOWEST, work, key=work.__getitem__)
        self._slowest = tuple(SlowRank(r, round.assignments[r].slot, work[r], work[r] / usual_s) for r in slowest)
        if at - self._rank_times_at >= min((at - self._began) * AGE_SHARE, RANK_TIMES_INTERVAL_S):
            self._rank_times_at = at
            self._writer.append([rank_times(at, round.index, [work.get(rank) for rank in range(round.size)])])

    def _count_spares(self, at: float) -> int | None:
        """Return the number of hot spares, or None between rounds."""
        job = self._job.state
        if job.phase not in IN_THE_FUNCTION or job.round.to_enter:
            return None
        roster = job.roster
        period = int(at // SPARES_INTERVAL_S)
        circumstances = job.round.index, roster.census.ready, job.nodes.version, roster.version, period
        if circumstances != self._spares_counted_for:  # counting scans all slots
            self._spares_counted_for = circumstances
            self._spares = spares.count(job)
        return self._spares

    def _status(self, at: float) -> LiveStatus:
        job = self._job.state
        latest = self._progress.latest
        progress = latest if latest is not None and latest.round == job.round.index else None
        if progress is None:
            self._slowest = ()
        if self._round_seen[0] != job.round.index:
            self._round_seen = job.round.index, at
        waiting = waiting_for(job, awaits_first_step=progress is None and self._expects_a_ping(at))
        self._note_wait(waiting, at)
        found = job.round.stragglers.found
        count = self._counts.latest if progress is None else None
        if count is not None and (count.round != job.round.index or count.step == count.first_step):
            count = None  # a single heartbeat may be part of the setup
        self._stopped = {agent: each for agent, each in self._stopped.items() if at - each[0] < ACTIVITY_S}
        counts_time = job.phase in IN_THE_FUNCTION and not waiting and job.budget.counts_time(job.round, job.settings)
        worked_s = at - self._round_seen[1] if counts_time else 0.0
        return LiveStatus(
            at=at,
            controller=self._process,
            phase=job.phase.value,
            spares=self._count_spares(at),
            agents=job.roster.agents_not_lost(),
            disconnected_agents=len(job.links),
            restarts=job.budget.restarts_at(
                progress.step if progress and not job.round.is_unmodified_script else -1, worked_s
            ),
            stopping=shortened(stop_cause.reason(job), USER_TEXT_LIMIT) if job.stop.request else "",
            waiting_for=waiting,
            waiting_since=self._waiting_since,
            progress=progress,
            step_s=self._progress.step_s,
            activity=self._activity if at - self._activity_at < ACTIVITY_S else "",
            slowest=self._slowest,
            at_risk=work_at_risk(job, self._progress.step_s, self.step),
            setback=setback_if_killed(job, self.step),
            stragglers=tuple(sorted(rank for rank, each in found.items() if is_severe(job, each))[:NAMED]),
            counted_at=count and count.at,
            counted_interval_s=count and self._counts.step_s,
            activity_at=self._activity_at,
            stopped=tuple(nsmallest(NAMED + 1, (slot for _, slots in self._stopped.values() for slot in slots))),
            stall=job.round.stall.diagnosis if job.phase in IN_THE_FUNCTION else "",
            lingering=self._lingering.problem,
            stalled_save=describe_stall(job),
            is_after_training=is_after_training(job),
            remarks=skips.remarks_after(job, self.step),
        )

    def _expects_a_ping(self, at: float) -> bool:
        """Whether a round without a ping is still setting up, rather than running a trainer that never pings."""
        job = self._job.state
        latest = self._progress.latest
        if (count := self._counts.latest) and count.round == job.round.index and count.step > count.first_step:
            return False
        if job.budget.furthest_step >= 0 or (latest is not None and latest.round >= job.budget.first_round):
            return not job.round.is_unmodified_script
        is_restoring = job.round.resumes_from is not None and job.round.checkpoints.saved_step < 0
        return is_restoring and at - self._round_seen[1] < RESTORE_S and not job.round.is_unmodified_script

    def _note_wait(self, waiting: str, at: float) -> None:
        job = self._job.state
        wait = (job.phase, job.round.index, bool(job.round.to_enter), bool(waiting))
        if wait != self._wait:
            self._wait = wait
            self._waiting_since = at

    def _write(self, events: Iterable[LogEvent]) -> None:
        """Write lines to the log, but not to the history, which has their facts."""
        round = self._job.state.round
        for event in events:
            self._log.write(Log.of(event, round.index if round.assignments else None))

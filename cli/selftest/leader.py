"""Node 0 of a self-test: decides which job all nodes run, and watches its cases.

Cases share a job until one fails. The remaining ones then get a new job, so that one failure does not cause others.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...controller.history.reader import HistoryReader
from ...controller.history.records import HistoryError
from ...controller.model.restarts import restarts_of
from ...protocol.host.notes import Warn
from ...protocol.run_files.verdict import JobEnd
from ...worker_runtime.selftest.cases import SelftestCase, SelftestJob
from ...worker_runtime.selftest.records import LOG_NAME, RECORDS_NAME, JsonLines, LoggedEvent, RoundRecord
from ..trial_job import KILL_S
from .default_judging import judge_default_case
from .judging import CaseResult, judge_case
from .node_job import START_S, STOP_S, NodeJob, NodePlace
from .selection import next_job
from .shared_directory import LeaderOrder, SelftestNode, SharedDirectory
from .waiting import SelftestAborted, Waiter

LOG_TAIL_LINES = 40
DEPARTURE_S = 3.0
"""How long the leader waits for another node to report its exit, after a job has failed to start."""


class Leader:
    """Runs the self-test's cases from node 0. `nodes` and `ranks` describe the machines for the report."""

    def __init__(
        self, directory: SharedDirectory, place: NodePlace, waiter: Waiter, timeout_s: float, state_bytes: int
    ) -> None:
        self._directory = directory
        self._place = place
        self._waiter = waiter
        self._timeout_s = timeout_s
        self._state_bytes = state_bytes
        self._joined: dict[int, SelftestNode] = {}
        self.ranks: list[dict[str, str]] = []

    @property
    def nodes(self) -> list[SelftestNode]:
        return [self._joined[index] for index in sorted(self._joined)]

    @property
    def world_size(self) -> int:
        return sum(node.nproc for node in self.nodes)

    @property
    def shares_gpu(self) -> bool:
        return self._place.shares_gpu

    def gather(self) -> None:
        """Wait for all nodes to join the self-test. Raises SelftestAborted on a timeout or if backends differ."""

        def missing() -> list[int]:
            absent = [index for index in range(self._place.nodes) if index not in self._joined]
            self._joined |= {index: node for index in absent if (node := self._directory.node(index))}
            return [index for index in absent if index not in self._joined]

        if not self._waiter.until(lambda: not missing() or None, self._timeout_s):
            where = f"{self._directory.path} within {self._timeout_s:g} s"
            raise SelftestAborted(f"nodes {missing()} did not appear in {where}: use a --run-dir that all nodes share")
        first, *others = self.nodes
        if other := next((each for each in others if each.backend != first.backend), None):
            text = f"{first.name} would use {first.backend}, but {other.name} would use {other.backend}"
            raise SelftestAborted(f"{text}: give every node GPUs, or pass --backend gloo")

    def run(self, cases: Sequence[SelftestCase], show: Warn) -> Iterator[CaseResult]:
        """Run self-test cases in order and yield the results. `show` gets progress lines. Raises SelftestAborted."""
        pending = list(cases)
        number = 0
        while pending:
            number += 1
            chosen = next_job(pending)
            run_dir = self._directory.path / f"job-{number}"
            names = tuple(each.name for each in chosen)
            backend = self.nodes[0].backend
            job = SelftestJob(str(run_dir), backend, names, self._timeout_s, self._state_bytes, self.shares_gpu)
            show(f"starting job {number}")
            self._directory.publish(LeaderOrder(job, self.world_size))
            results: list[CaseResult] = []
            with NodeJob(job, self._place, self.world_size) as running:
                for result in self._watch(chosen, running, job):
                    del pending[0]
                    results.append(result)
                    yield result
            _add_restarts(chosen, results, run_dir)

    def dismiss(self, exit_code: int) -> None:
        """Order the self-test's other nodes to exit, and wait until they have ended their processes."""
        self._directory.publish(LeaderOrder(exit_code=exit_code))
        others = self._joined.keys() - {0}
        self._waiter.until(lambda: others <= self._directory.departed() or None, STOP_S + KILL_S, interruptible=False)

    def _require_all_nodes(self) -> None:
        if departed := self._directory.departed():
            raise SelftestAborted(f"the self-test has ended on {self._joined[min(departed)].name}")

    def _watch(self, cases: Sequence[SelftestCase], running: NodeJob, job: SelftestJob) -> Iterator[CaseResult]:
        run_dir = Path(job.run_dir)
        records = JsonLines(run_dir / RECORDS_NAME, RoundRecord)
        events = JsonLines(run_dir / LOG_NAME, LoggedEvent)
        judge = judge_case
        if cases[0].is_default_job:
            judge = judge_default_case

        def poll(case: SelftestCase, first_round: int) -> CaseResult | None:
            self._require_all_nodes()
            has_ended = running.exit_code() is not None
            logged = events.read()
            result = judge(case, first_round, records.read(), logged)
            return result or (CaseResult(case.name, "fail", _end_of(running, run_dir)) if has_ended else None)

        failure = self._waiter.until(lambda: poll(cases[0], 0) or records.read() or None, max(START_S, self._timeout_s))
        if not records.read() or records.read()[0].round:
            if len(self._joined) > 1:  # an interrupted node ends the job first, and reports its exit afterwards
                self._waiter.until(self._require_all_nodes, DEPARTURE_S)
            why = failure.detail if isinstance(failure, CaseResult) else f"timed out after {START_S:g} s"
            raise SelftestAborted(f"the job did not complete its first collective: {why}")
        self.ranks = self.ranks or [{"node": each.node, **each.facts} for each in records.read()[0].ranks]
        first_round = 0
        for case in cases:
            began = time.monotonic()
            limit_s = job.limit_s(case)
            result = self._waiter.until(partial(poll, case, first_round), limit_s)
            if result is None:
                last = events.read()[-1].text if events.read() else "nothing"
                result = CaseResult(
                    case.name, "fail", f"timed out after {limit_s:g} s (--timeout); last logged: {last}"
                )
            result.duration_s = round(time.monotonic() - began, 1)
            if case is cases[-1] and result.status == "pass" and self._waiter.until(running.exit_code, limit_s) != 0:
                result.status = "fail"
                result.detail = _end_of(running, run_dir)
            if result.status == "fail":
                result.logs = job.run_dir
                result.log_tail = _log_tail(events.read())
                yield result
                return
            yield result
            first_round += case.rounds


def _add_restarts(cases: Sequence[SelftestCase], results: Sequence[CaseResult], run_dir: Path) -> None:
    """Complete the results of a job that has ended, because only then does its history have all restarts."""
    with suppress(HistoryError):
        by_round = {restart.round: restart for restart in restarts_of(HistoryReader(run_dir).read())}
        round = 0
        for case, result in zip(cases, results, strict=False):
            round += case.rounds
            if case.is_default_job and result.status == "pass":  # the other jobs run checks between their steps
                result.restart = by_round.get(round)


def _log_tail(events: Sequence[LoggedEvent]) -> list[str]:
    lines: list[str] = []
    for event in events:
        if event.level == "debug":
            continue
        source = event.event
        if event.rank is not None:
            source += f" (rank {event.rank})"
        lines.append(f"{source}: {event.text}")
    return lines[-LOG_TAIL_LINES:]


def _end_of(running: NodeJob, run_dir: Path) -> str:
    if running.exit_code() is None:
        return "the job did not exit after its last case"
    end = JobEnd.read(run_dir / "verdict.json")
    return f"the job ended with code {running.exit_code()}: {end.reason if end else running.last_output()}"

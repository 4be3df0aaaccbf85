"""The workloads of `growth.py` for the `perdure` commands.

A command that reads files runs whole. For a command that needs a cluster, only the part that sees all ranks runs.
"""

import contextlib
import io
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import trio
import trio.testing
from agent_events import Crowd
from growth_histories import PER_NODE, History
from growth_stopwatch import Stopwatch, Workload
from harness import BenchmarkFailed
from long_job import ModelledJob

from perdure.checkpoint_io.directory.commit import commit
from perdure.cli.doctor.report import Diagnosis, NodeReport, diagnose_nodes
from perdure.cli.main import main
from perdure.cli.rehearse.comparison import UndisturbedState
from perdure.cli.rehearse.runs import ScriptRun
from perdure.cli.selftest.judging import LEAK_TOLERANCE, judge_case
from perdure.controller.core.state.commands import Answer
from perdure.controller.core.state.events import Event, LinkLost, OperatorAsked, Planned
from perdure.controller.stack_collection import StackCollection
from perdure.controller.views.stacks import stack_lines
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.control.chaos import ChaosKind, ChaosPlan, PlannedFault
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.reports.stacks import AgentStacks, Frame, SlotGroup, Stack
from perdure.protocol.training import TrainingScan
from perdure.tests.checkpoint_io.sample_checkpoints import written_save
from perdure.worker_runtime.rehearsal.records import Fingerprint, StepRecord
from perdure.worker_runtime.selftest.cases import CASES
from perdure.worker_runtime.selftest.records import LoggedEvent, RankObservation, RoundRecord


def run_command(stopwatch: Stopwatch, *words: str | Path) -> None:
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), stopwatch:
        code = main(list(map(str, words)))
    if code:
        raise BenchmarkFailed(f"perdure {words[0]} has exited with {code}\n{output.getvalue()[-2000:]}")


# ---- run directories ------------------------------------------------------------------------------------------


def viewing(command: str, grown: str, history: History) -> Workload:
    """Return the workload that gives `command` a history in which the field `grown` has the size."""

    def workload(size: int, stopwatch: Stopwatch) -> None:
        sizes: dict[str, Any] = {grown: size}
        run_dir = history._replace(**sizes).write(stopwatch.folder / "run")
        name, *options = command.split()
        with contextlib.chdir(stopwatch.folder):
            run_command(stopwatch, name, run_dir, *options)

    return workload


def list_jobs(jobs: int, stopwatch: Stopwatch) -> None:
    for number in range(jobs):
        History().write(stopwatch.folder / f"job{number}")
    run_command(stopwatch, "jobs", stopwatch.folder)


# ---- stored checkpoints ---------------------------------------------------------------------------------------


def _stored(stopwatch: Stopwatch, command: str, *, checkpoints: int, ranks: int) -> None:
    save = stopwatch.folder / "save"
    for step in range(1, checkpoints + 1):
        commit(save, written_save(save, SaveId(step, 1, 0), ranks), created=0.0)
    with contextlib.chdir(stopwatch.folder):
        run_command(stopwatch, "checkpoints", *command.split(), f"--save={save}")


def with_checkpoints(command: str) -> Workload:
    return lambda size, stopwatch: _stored(stopwatch, command, checkpoints=size, ranks=2)


def with_shards(command: str) -> Workload:
    return lambda size, stopwatch: _stored(stopwatch, command, checkpoints=2, ranks=size)


# ---- a running job --------------------------------------------------------------------------------------------


class OperatedJob(ModelledJob):
    scan = TrainingScan(1, "/save", "/save")

    def ask(self, event: Event) -> None:
        """Pass a request to the core. A refusal would take no time, and so is an error."""
        for command in self.memory.job.on(event, self._clock.current_time()):
            if isinstance(command, Answer) and command.refusal:
                raise BenchmarkFailed(f"the job has refused the request: {command.refusal}")

    async def regain_nodes(self) -> None:
        """Lose a tenth of the nodes, and let them join again while the next round runs."""
        lost = self._crowd.agents[-max(len(self._crowd.agents) // 10, 1) :]
        self._crowd.lost = set(lost)
        await self._restart([LinkLost(name, dead=True) for name in lost])
        await self._join(lost)


def _with_job(work: Callable[[OperatedJob, int, Stopwatch], Awaitable[None]]) -> Workload:
    def workload(ranks: int, stopwatch: Stopwatch) -> None:
        clock = trio.testing.MockClock()

        async def run() -> None:
            job = OperatedJob(stopwatch.folder / "run", ranks // PER_NODE, clock)
            try:
                await work(job, ranks, stopwatch)
            finally:
                job.close()

        trio.run(run, clock=clock)

    return workload


@_with_job
async def start_and_restart(job: OperatedJob, ranks: int, stopwatch: Stopwatch) -> None:
    with stopwatch:
        await job.start()
        await job.fail()


@_with_job
async def save_and_replicate(job: OperatedJob, ranks: int, stopwatch: Stopwatch) -> None:
    await job.start()
    with stopwatch:
        await job.minute()


def requesting(action: Action, **fields: Any) -> Workload:
    @_with_job
    async def workload(job: OperatedJob, ranks: int, stopwatch: Stopwatch) -> None:
        await job.start()
        if action is Action.ROLLBACK:
            await job.minute()
        if action is Action.GROW:
            await job.regain_nodes()
        a_tenth = f"n[0000-{ranks // PER_NODE // 10:04}]"
        target = a_tenth if action is Action.DRAIN else ""
        with stopwatch:
            job.ask(OperatorAsked(OperatorRequest("request", action, "operator", target, **fields)))

    return workload


@_with_job
async def plan_chaos(job: OperatedJob, ranks: int, stopwatch: Stopwatch) -> None:
    await job.start()
    faults = tuple(PlannedFault(number, ChaosKind.EXCEPTION, step=number) for number in range(1, 11))
    with stopwatch:
        job.ask(Planned(ChaosPlan("plan", faults)))


def collect_stacks(ranks: int, stopwatch: Stopwatch) -> None:
    """Each node is at another line, which gives the most groups."""
    crowd = Crowd(ranks // PER_NODE, PER_NODE)
    crowd.form()
    frame = Frame("train.py", 27, "train")
    with stopwatch:
        collection = StackCollection("request", crowd.job.state.roster, 0.0, all_threads=False)
        while not collection.is_done:
            now = collection.due
            for agent, request in collection.requests(now):
                group = SlotGroup(agent.encode(), "", tuple(state.slot for state in crowd.states[agent]))
                stacks = dict.fromkeys(request.wanted, Stack(frame, ((frame,),)))
                collection.receive(agent, AgentStacks("request", (group,), stacks), now)
        list(stack_lines(collection.report(), all_frames=False))


# ---- tests of a cluster or a script ---------------------------------------------------------------------------


def compare_nodes(nodes: int, stopwatch: Stopwatch) -> None:
    reports = [
        NodeReport(f"n{number:04}", (Diagnosis(f"problem {number % 7}"),), {"driver": str(number % 3)})
        for number in range(nodes)
    ]
    with stopwatch:
        list(diagnose_nodes(reports))


def judge_selftest(ranks: int, stopwatch: Stopwatch) -> None:
    case = next(case for case in CASES if case.scenario == "leaks")
    numbers = {"connect_s": 1.0, **dict.fromkeys(LEAK_TOLERANCE, 1.0)}
    observations = [RankObservation(str(rank), f"n{rank // PER_NODE}", numbers=numbers) for rank in range(ranks)]
    rounds = range(case.rounds + 1)
    records = [RoundRecord(round, "ready", observations) for round in rounds]
    events = [LoggedEvent("recovered", round=round) for round in rounds]
    with stopwatch:
        result = judge_case(case, 0, records, events)
    assert result is not None


def compare_rehearsals(entries: int, stopwatch: Stopwatch) -> None:
    def script_run(*, differs_at: int) -> ScriptRun:
        run = ScriptRun()
        for step in range(1, 11):
            state = {f"model.{number}": f"{step} {step >= differs_at}" for number in range(entries)}
            run.records.append(StepRecord(float(step), 0, step, Fingerprint(state), round_began=0.0))
        return run

    undisturbed = script_run(differs_at=11)
    disturbed = script_run(differs_at=8)
    with stopwatch:
        state = UndisturbedState(undisturbed)
        state.learn_variation(undisturbed)
        state.unrestored(disturbed)
        state.first_mismatch(disturbed)

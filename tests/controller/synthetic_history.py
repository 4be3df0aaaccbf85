"""Records synthetic events with the real core and recorder, so that tests get a history without running a job."""

from pathlib import Path
from typing import Any

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.state.events import Attached, Event, Opened, Reported, SavesReported, Tick
from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.progress import ProgressTracker
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.recorder import HistoryRecorder
from perdure.controller.model.build import build_model
from perdure.controller.model.types import JobModel
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, ExitRecord, Hello, SlotPhase, SlotState
from perdure.protocol.names import AgentName, Slot, slot_name
from perdure.protocol.reports.round_progress import RoundProgress
from perdure.protocol.settings import Settings

START = 1_800_000_000.0
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 12, in train\nValueError: boom\n'


class Past:
    """The history of one attempt. Methods apply events `after` seconds later, and number the slot states themselves."""

    def __init__(self, directory: Path, job: str = "llama", attempt: int = 1, **settings: Any) -> None:
        self.path = directory
        self.settings = Settings(granularity="rank", **settings)
        self.now = 1000.0
        """The controller's clock."""
        self.wall = START
        self.job = Job()
        self._name, self._attempt = job, attempt
        self._change = self._incarnation = 0
        self._pids: dict[tuple[str, int], int] = {}
        self._first_pings: dict[int, tuple[float, int]] = {}

    @property
    def file(self) -> Path:
        return self.path / "history" / f"{self._incarnation}.jsonl"

    def write(self, event: Event, after: float = 0.0) -> None:
        self.wait(after)
        self.store(self.recorder.decided([event], self.job.on(event, self.now), self.wall))

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.wall += seconds

    def store(self, records: list) -> None:
        if not records:
            return
        self.file.parent.mkdir(parents=True, exist_ok=True)
        with open(self.file, "ab") as file:
            file.write(msgspec.json.Encoder().encode_lines(records))

    def read(self) -> AttemptHistory:
        self.store([*self.recorder.tick(self.wall), *self.progress.flush()])
        return HistoryReader(self.path).read()[-1]

    def model(self) -> JobModel:
        self.read()
        return build_model(HistoryReader(self.path).read(), self.wall)

    def opened(self, wall: float | None = None, expected: int = 1) -> None:
        """Start the first controller, or one that takes over."""
        if self._incarnation:
            self.store(self.progress.flush())
        self._incarnation += 1
        self.wall = wall or self.wall
        self.recorder, self.progress = HistoryRecorder(self.job), ProgressTracker()
        self.write(Opened(self._name, self._attempt, self._incarnation, expected, self.settings, self.wall))

    def trained(self, round: int, steps: range, step_s: float = 1.0, **totals: Any) -> None:
        """Let the ranks run `steps`, and report each ping."""
        for step in steps:
            self.wait(step_s * steps.step)
            first_at, first = self._first_pings.setdefault(round, (self.wall, step))
            report = RoundProgress(
                round, step, first, self.wall - first_at, 0.0, steps.step * (step != first), **totals
            )
            self.ping(report)

    def ping(self, report: RoundProgress) -> None:
        self.store(self.progress.report(AgentName("n0"), report, 0.0, self.wall))

    def attached(self, agent: str = "n0", slots: int = 3, after: float = 0.5, pid: int = 100, **state: Any) -> None:
        """Connect an agent whose slots are idle."""
        states = tuple(self.state(agent, index, pid=pid + index, **state) for index in range(slots))
        hello = Hello(
            PROTOCOL_VERSION, AgentName(agent), agent, agent, "127.0.0.1", 0, 1, ProcessId("boot", 7, pid), 0, states
        )
        self.write(Attached(hello), after)

    def state(self, agent: str, index: int, phase: SlotPhase = SlotPhase.AT_BARRIER, **rest: Any) -> SlotState:
        self._change += 1
        rest.setdefault("generation", 1)
        rest["pid"] = self._pids[agent, index] = rest.get("pid") or self._pids.get((agent, index), 0)
        return SlotState(slot_name(AgentName(agent), index), index, phase=phase, port=9000, change=self._change, **rest)

    def reported(self, *states: SlotState, after: float = 0.01) -> None:
        self.write(Reported(AgentName(states[0].slot.partition("/")[0]), states), after)

    def entered(self, round: int, *indices: int, agent: str = "n0", after: float = 0.003) -> None:
        self.reported(*(self.state(agent, i, SlotPhase.RUNNING, round=round) for i in indices), after=after)

    def gathered(self, round: int, *indices: int, agent: str = "n0", after: float = 0.007) -> None:
        self.reported(*(self.state(agent, i, SlotPhase.AT_BARRIER, round=round) for i in indices), after=after)

    def failed(self, round: int, index: int, after: float = 1.0, **fault: Any) -> None:
        """Record an exception in a rank of agent n0."""
        failure = Fault(
            Slot(f"n0/{index}"), 1, round,
            **{"kind": FaultKind.EXCEPTION, "message": "ValueError: boom", "detail": TRACEBACK,
               "error": "ValueError", "place": "/x/train.py:12",
               "step": 7, **fault},
        )  # fmt: skip
        self.reported(
            self.state("n0", index, SlotPhase.RUNNING, round=round, step=failure.step, fault=failure), after=after
        )

    def died(self, round: int, index: int, code: int = -9, after: float = 1.0, **exit: Any) -> None:
        """Record the exit of a rank process of agent n0."""
        record = ExitRecord(code, stderr=exit.pop("stderr", "stderr tail"), **exit)
        self.reported(self.state("n0", index, SlotPhase.GONE, round=round, step=8, exit=record), after=after)

    def saved(self, step: int, round: int, ranks: int = 3, attempt_id: int = 1_800_000_000) -> None:
        """Record that the ranks of agent n0 wrote a checkpoint to the durable tier and that it was committed."""
        save = SaveId(step, attempt_id, round)
        shards = [
            SaveReport(save, SaveEvent.WRITTEN, Tier.DURABLE, rank, "", ranks, 1000, b"d", 0.25)
            for rank in range(ranks)
        ]
        done = SaveReport(save, SaveEvent.COMMITTED, Tier.DURABLE, world_size=ranks)
        self.write(SavesReported(AgentName("n0"), tuple(shards)), 0.2)
        self.write(SavesReported(AgentName("n0"), (done,)), 0.1)

    def tick(self, after: float) -> None:
        self.write(Tick(), after)

    def recover(self, round: int = 0, **fault: Any) -> None:
        """Record that rank 1 raises in `round` and all ranks enter the next round."""
        self.failed(round, 1, **fault)
        self.gathered(round, 0, 1, 2)
        self.entered(round + 1, 0, 1, 2)

    def complete(self, round: int, step: int = 99, after: float = 5.0) -> None:
        self.reported(*(self.state("n0", i, SlotPhase.RETURNED, round=round, step=step) for i in range(3)), after=after)
        self.reported(*(self.state("n0", i, SlotPhase.OUTSIDE, round=round) for i in range(3)))
        for index in range(3):
            self.died(round, index, code=0)


def running(directory: Path, wall: float = START, **options: Any) -> Past:
    """Return the history of a job with three ranks and no hot spare, running round 0."""
    past = Past(directory, **options)
    past.opened(wall)
    past.attached()
    past.entered(0, 0, 1, 2)
    return past

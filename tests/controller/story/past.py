"""Writes synthetic events to a real journal, so that tests can read a job history without running a job."""

from pathlib import Path
from typing import Any

import msgspec

from perdure.controller.core.state.events import Attached, Event, JournalEntry, Opened, Reported, SavesReported, Tick
from perdure.controller.journal.journal import Journal
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, ExitRecord, Hello, SlotState, Stage
from perdure.protocol.names import AgentName, Slot, slot_name
from perdure.protocol.settings import Settings

TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 12, in train\nValueError: boom\n'


class Past:
    """The journal of one job. Methods append events `after` seconds later, and number the slot states themselves."""

    def __init__(self, directory: Path, job: str = "llama", **settings: Any) -> None:
        self.path = directory / "journal"
        self.settings = Settings(granularity="rank", **settings)
        self.now = 1000.0
        self._journal = Journal.open(self.path, job, 1)
        self._job = job
        self._change = 0
        self._incarnation = 0

    def write(self, event: Event, after: float = 0.0) -> int:
        """Append `event` and return its offset in the journal."""
        self.now += after
        return self._journal.append(msgspec.msgpack.encode(JournalEntry(self.now, event)))

    def close(self) -> None:
        self._journal.close()

    def opened(self, wall: float = 1_800_000_000.0, expected: int = 1) -> None:
        self._incarnation += 1
        self.write(Opened(self._job, 1, self._incarnation, expected, self.settings, wall))

    def attached(self, agent: str = "n0", slots: int = 3, after: float = 0.5, pid: int = 100, **state: Any) -> None:
        """Connect an agent whose slots are idle."""
        states = tuple(self.state(agent, index, pid=pid + index, **state) for index in range(slots))
        hello = Hello(
            PROTOCOL_VERSION, AgentName(agent), agent, agent, "127.0.0.1", 0, 1, ProcessId("boot", 7, pid), 0, states
        )
        self.write(Attached(hello), after)

    def state(self, agent: str, index: int, stage: Stage = Stage.GATE, **rest: Any) -> SlotState:
        self._change += 1
        rest.setdefault("generation", 1)
        return SlotState(slot_name(AgentName(agent), index), index, stage=stage, port=9000, change=self._change, **rest)

    def reported(self, *states: SlotState, after: float = 0.01) -> None:
        self.write(Reported(AgentName(states[0].slot.partition("/")[0]), states), after)

    def entered(self, round: int, *indices: int, agent: str = "n0", after: float = 0.003) -> None:
        self.reported(*(self.state(agent, i, Stage.RUNNING, round=round) for i in indices), after=after)

    def gathered(self, round: int, *indices: int, agent: str = "n0", after: float = 0.007) -> None:
        self.reported(*(self.state(agent, i, Stage.GATE, round=round) for i in indices), after=after)

    def failed(self, round: int, index: int, after: float = 1.0, **fault: Any) -> None:
        """Record an exception in a rank of agent n0."""
        failure = Fault(
            Slot(f"n0/{index}"), 1, round,
            **{"kind": FaultKind.EXCEPTION, "message": "ValueError: boom", "detail": TRACEBACK,
               "error": "ValueError", "place": "/x/train.py:12",
               "step": 7, **fault},
        )  # fmt: skip
        self.reported(self.state("n0", index, Stage.RUNNING, round=round, step=7, fault=failure), after=after)

    def died(self, round: int, index: int, code: int = -9, after: float = 1.0, **exit: Any) -> None:
        """Record the exit of a rank process of agent n0."""
        record = ExitRecord(code, stderr=exit.pop("stderr", "stderr tail"), **exit)
        self.reported(self.state("n0", index, Stage.GONE, round=round, step=8, exit=record), after=after)

    def saved(self, step: int, round: int, ranks: int = 3, epoch: int = 1_800_000_000) -> None:
        """Record that the ranks of agent n0 wrote a checkpoint to the durable tier and that it was committed."""
        save = SaveId(step, epoch, round)
        shards = [
            SaveReport(save, SaveEvent.WRITTEN, Tier.DURABLE, rank, "", ranks, 1000, b"d", 0.25)
            for rank in range(ranks)
        ]
        done = SaveReport(save, SaveEvent.PUBLISHED, Tier.DURABLE, world_size=ranks)
        self.write(SavesReported(AgentName("n0"), tuple(shards)), 0.2)
        self.write(SavesReported(AgentName("n0"), (done,)), 0.1)

    def tick(self, after: float) -> None:
        self.write(Tick(), after)

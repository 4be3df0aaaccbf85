"""Compare the first and the last day of a modelled month: recovery times, disk space, memory and cost per checkpoint.

The controller is real, with its core, journal, snapshots, log and history. The agents are a model that sends one report
per shard and obeys its orders, and time is simulated. Every minute has a local checkpoint with one replica, every hour
a durable one, and every day several faults. Takeover, requeue and inspect are real processes on a copy of the run
directory with the longest journal of the measured hour.

A month of shard reports from 1,024 ranks takes hours of CPU time. So by default all ranks take part only in the two
measured hours and around each day's faults. In between, all nodes but two are lost and later replaced. The job thus
ages by all of its checkpoints and restarts, and by more node losses than a real one. `--all-ranks` has no shortcut.
"""

import argparse
import gc
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import trio
import trio.testing
from agent_events import Crowd
from harness import BenchmarkFailed, Row, argument_parser, parse_options, progress, report
from msgspec.structs import replace

from perdure.cli.launch.controller_command import COLLECT_AFTER
from perdure.controller import service
from perdure.controller.core.state.events import Attached, Event, InventoryReceived, LinkLost, Opened, SavesReported
from perdure.controller.garbage import collect_garbage
from perdure.controller.journal.replay import ReplayedJob
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.journal.snapshot import take_snapshot
from perdure.controller.log.logbook import Logbook
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.names import AgentName
from perdure.protocol.reports.round_progress import RoundProgress
from perdure.protocol.settings import Settings
from perdure.protocol.training import TrainingScan

PERDURE = str(Path(sys.executable).with_name("perdure"))
JOB, PER_NODE, DAY = "month", 8, 24 * 60
GIVEN: dict[str, Any] = {
    "save": "/save",
    "save_interval": 60,
    "most_recent_k": 5,
    "non_persistent_local_ckpt_dir": "/local",
    "non_persistent_save_interval": 1,
    "replication": 1,
    "min_world_size": 1,
    "replacement_timeout": 0.0,  # the defaults of these two depend on the cluster
    "num_job_retries_on_failure": 2,
}
"""Each later controller gets these too. With other settings, it would begin a new attempt instead of taking over."""
SETTINGS = Settings(**GIVEN)
COMMAND_S = 120


class ModelledJob:
    """A real controller without a socket, and the model of its agents. One training step takes a minute."""

    scan: TrainingScan | None = None
    """What each agent finds in the checkpoint directories."""

    def __init__(self, folder: Path, nodes: int, clock: trio.testing.MockClock) -> None:
        self.directory, self.logbook = RunDirectory(folder), Logbook(folder, JOB, "here")
        self.memory = ReplayedJob(self.directory, JOB, 1, self.logbook)
        self._clock, self._crowd = clock, Crowd(nodes, PER_NODE, SETTINGS)
        self._crowd.job = self.memory.job
        self._state = self.memory.job.state
        self.step = self._first_step = self._processes = 0
        began = time.time()
        with mock.patch.object(service, "AuthenticatedRouter"):
            options = service.ControllerOptions(JOB, 1, SETTINGS, nodes)
            self._controller: Any = service.Controller(options, self.directory, None, self.memory, self.logbook)
        self.monitor = self._controller._monitor
        self._controller._clock.now, self.monitor.now = clock.current_time, lambda: began + clock.current_time()

    def close(self) -> None:
        self.monitor.close(is_replaced=False)
        self.memory.close()
        self.logbook.close()

    async def _take(self, events: list[Event]) -> None:
        await self._controller._decide(events, self._clock.current_time())

    async def start(self) -> None:
        await self._take([Opened(JOB, 1, 1, len(self._crowd.agents), SETTINGS, time.time())])
        await self._join(self._crowd.agents)
        await self._take(self._crowd.enter())

    async def _join(self, names: list[AgentName]) -> None:
        """Start a new agent on each of these nodes, and bring its ranks to the restart barrier."""
        crowd, others = self._crowd, set(self._crowd.agents).difference(names)
        self._processes += 1
        for name in names:
            crowd.states[name] = tuple(SlotState(s.slot, s.index, 1, SlotPhase.STARTING) for s in crowd.states[name])
        hellos = [hello for hello in crowd.hellos() if hello.agent not in others]
        await self._take([Attached(replace(h, process=ProcessId("boot", h.order, self._processes))) for h in hellos])
        await self._take([InventoryReceived(name, f"tcp://{name}:1", (), training=self.scan) for name in names])
        crowd.lost = others
        await self._take(crowd.change(phase=SlotPhase.AT_BARRIER, port=9000))
        crowd.lost = set()

    async def _restart(self, cause: list[Event]) -> None:
        index = self._state.round.index
        await self._take(cause)
        await self._take(self._crowd.settle())
        while self._state.round.index == index:
            deadline = self.memory.job.deadline()
            assert deadline is not None, f"the modelled job has ended: {self._state.reason}"
            self._clock.jump(max(deadline - self._clock.current_time(), 0.0))
            await self._take([])
        await self._take(self._crowd.enter())
        self._first_step = self.step

    async def fail(self) -> None:
        """Replace all lost nodes, and restart with all ranks after an exception."""
        if self._crowd.lost:
            await self._join(sorted(self._crowd.lost))
        await self._restart(self._crowd.fault(self.step * len(self._crowd.agents)))

    async def pass_time(self, until_step: int, *, all_ranks: bool) -> None:
        while self.step < until_step:
            if self.step >= 60 and not all_ranks and not self._crowd.lost:  # once a durable checkpoint exists
                await self._shrink()
            await self.minute()

    async def _shrink(self) -> None:
        self._crowd.lost = set(self._crowd.agents[2:])
        await self._restart([LinkLost(name, dead=True) for name in self._crowd.agents[2:]])

    async def minute(self) -> None:
        self.step += 1
        self._clock.jump(55.0)
        step, round = self.step, self._state.round
        since_first_s = 60.0 * (step - self._first_step - 1)
        pinged = RoundProgress(round.index, step, self._first_step + 1, since_first_s, 0.0, 1)
        self.monitor.progressed(self._crowd.agents[0], pinged)
        save, is_durable = SaveId(step, self._state.attempt_id, round.index), step % 60 == 0
        shard = SaveReport(save, SaveEvent.WRITTEN, Tier.LOCAL, 0, "", round.size, 2 << 30, b"x" * 16, 1.5)
        for tier in (Tier.LOCAL, Tier.DURABLE)[: 1 + is_durable]:
            one, is_local = replace(shard, tier=tier, alone=not is_durable), tier is Tier.LOCAL
            ranks = [(name, each.rank) for name, assigned in round.assignments_of.items() for each in assigned]
            await self._take([SavesReported(n, (replace(one, rank=r, node=n if is_local else ""),)) for n, r in ranks])
        self._clock.jump(5.0)  # a large job collects its replication orders first
        await self._take([])
        while done := self._obey(shard):
            await self._take(done)
        await self.memory.maintain()

    def _obey(self, shard: SaveReport) -> list[Event]:
        """Return the reports of checkpoint daemons that have carried out their orders."""
        events: list[Event] = []
        for name in self._crowd.agents[: 2 if self._crowd.lost else None]:
            orders = self._state.sent[name].daemon_orders
            done = [replace(shard, save=o.save, rank=o.place.rank, node=name) for o in orders.replicate]
            done += [
                SaveReport(o.save, SaveEvent.PRUNED, o.tier, node=name if o.tier is Tier.LOCAL else "")
                for o in orders.prune
            ]
            done += [
                SaveReport(o.save, SaveEvent.COMMITTED, Tier.DURABLE, world_size=shard.world_size, digest=o.digest)
                for o in orders.commit
            ]
            events += [SavesReported(name, (each,)) for each in done]
        return events


def seconds_until(line: str, *arguments: str | Path, **environment: str) -> float:
    """Run a perdure command, and return the time until it prints `line`, or until it succeeds if `line` is empty."""
    began, command = time.monotonic(), [PERDURE, *map(str, arguments)]
    env = {**os.environ, **environment}
    with subprocess.Popen(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdout is not None
        printed: list[str] = []
        deadline = threading.Timer(COMMAND_S, process.kill)
        deadline.start()
        try:
            for each in process.stdout:
                printed.append(each)
                if line and line in each:
                    process.kill()
                    return time.monotonic() - began
        finally:
            deadline.cancel()
    output = "".join(printed[-20:])
    if line:
        raise BenchmarkFailed(f"perdure {arguments[0]} has not printed {line!r} within {COMMAND_S} s\n{output}")
    if process.returncode != 0:
        raise BenchmarkFailed(f"perdure {arguments[0]} has ended with code {process.returncode}\n{output}")
    return time.monotonic() - began


def recover(run_dir: Path, journal: bytes, line: str, **environment: str) -> float:
    """Return the time that a controller needs on a copy of `run_dir`, 10 s after its predecessor's node was lost."""
    with tempfile.TemporaryDirectory(dir=run_dir.parent) as folder:
        copy = Path(shutil.copytree(run_dir, Path(folder, "run"), ignore=shutil.ignore_patterns("*.tmp", ".*")))
        (copy / "journal").write_bytes(journal)
        for holder in copy.glob("leaders/*/holder"):
            os.utime(holder, (time.time() - 10, time.time() - 10))
        where = [f"--job={JOB}", f"--run-dir={copy}", "--host=127.0.0.1"]
        settings = [f"--{name.replace('_', '-')}={value}" for name, value in GIVEN.items()]
        return seconds_until(line, "controller", *where, *settings, **environment)


def cpu_s() -> float:
    """Return the CPU time of all threads, and of the processes that have encoded snapshots."""
    return time.process_time() + sum(os.times()[2:4])


async def measure_hour(job: ModelledJob, minutes: int) -> dict[tuple[str, str], float]:
    journal, run_dir, spent_s = b"", job.directory.path, 0.0
    for _ in range(minutes):
        began = cpu_s()
        await job.minute()
        spent_s += cpu_s() - began
        journal = max(journal, job.directory.journal.read_bytes(), key=len)
    while job.memory.journal.is_snapshotting:
        await job.memory.make_safe()
    await job.monitor.flush()
    began = time.thread_time()
    job.memory.journal.restart_from(take_snapshot(job.memory.job))
    stall_s = time.thread_time() - began
    while job.memory.journal.is_snapshotting:
        await job.memory.make_safe()
    return {
        ("CPU per checkpoint, with the model", "ms"): 1e3 * spent_s / minutes,
        ("resident memory", "MB"): int(Path("/proc/self/statm").read_text().split()[1])
        * os.sysconf("SC_PAGESIZE")
        / 1e6,
        ("snapshot", "MB"): job.memory.journal.snapshot_bytes / 1e6,
        ("loop's CPU per snapshot", "ms"): 1e3 * stall_s,
        ("longest journal", "MB"): len(journal) / 1e6,
        ("run directory", "MB"): (len(journal) + _size_without_journal(run_dir)) / 1e6,
        ("takeover", "s"): recover(run_dir, journal, "took over from the journal"),
        ("requeue", "s"): recover(run_dir, journal, "keeps its full log", SLURM_RESTART_COUNT="1"),
        ("inspect", "s"): seconds_until("", "inspect", run_dir),
    }


def _size_without_journal(run_dir: Path) -> int:
    return sum(path.stat().st_size for path in run_dir.rglob("*") if path.suffix != ".tmp" and path.name != "journal")


async def run_month(folder: Path, ranks: int, options: argparse.Namespace, clock: trio.testing.MockClock) -> list[Row]:
    job, rows = ModelledJob(folder, ranks // PER_NODE, clock), list[Row]()
    await job.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(job.monitor.run)
        nursery.start_soon(collect_garbage, job.memory.job.state)
        for day in range(1, options.days + 1):
            for _ in range(options.faults):
                await job.fail()
                await job.minute()
            if day in (1, options.days):
                found = await measure_hour(job, options.minutes)
                case = f"{ranks} ranks, day {day}"
                rows += [Row(case, metric, unit, [value], [], "") for (metric, unit), value in found.items()]
            if day < options.days:
                await job.pass_time(day * DAY, all_ranks=options.all_ranks)
            progress(f"{ranks} ranks: day {day} is over")
        nursery.cancel_scope.cancel()
    job.close()
    return rows


def main() -> int:
    parser = argument_parser("Compare the controller on the first and the last day of a modelled month.")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1_024, 8_000])
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--faults", type=int, default=4, help="faults per day")
    parser.add_argument("--minutes", type=int, default=60, help="length of each measured period")
    parser.add_argument("--all-ranks", action="store_true", help="keep all ranks in every checkpoint; takes hours")
    options = parse_options(parser, ranks=[1_024], days=3, minutes=20)
    gc.set_threshold(COLLECT_AFTER)
    rows: list[Row] = []
    for ranks in options.ranks:
        clock = trio.testing.MockClock()
        with tempfile.TemporaryDirectory(prefix="perdure-bench-") as folder:
            rows += trio.run(run_month, Path(folder, "run"), ranks, options, clock, clock=clock)
    report("long_job", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())

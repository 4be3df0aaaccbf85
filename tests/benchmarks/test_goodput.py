"""The goodput benchmark's schedule, accounting and estimates are right, and it runs. Speed is not tested."""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from .running import BENCHMARKS, imported


@pytest.fixture
def goodput(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    with imported("goodput", monkeypatch) as module:
        yield module


def both(t: float, kind: str, **fields: Any) -> list[dict[str, Any]]:
    return [{"t": t, "kind": kind, "rank": rank, **fields} for rank in range(2)]


def observed_fault(until: float = 20.0) -> Any:
    """Steps take 1 s. Rank 1 is killed at 4.1 s in its update of step 4, and both ranks resume from step 1.

    The first step after that takes 1.4 s, and step 5 takes 1.25 s.
    """
    accounting = sys.modules["goodput_accounting"]
    events = both(0.0, "enter")
    events += [event for step in (1, 2, 3) for event in both(step, "step", step=step, graphs=1)]
    events += both(4.2, "step", step=4)[:1]
    events += [*both(4.5, "enter"), *both(4.6, "joined"), *both(4.8, "built")]
    events += [*both(5.1, "restored", step=1), *both(6.5, "step", step=2, graphs=2)]
    events += [event for step in range(3, 12) for event in both(step + (4.5 if step < 5 else 4.75), "step", step=step)]
    events += both(15.75, "weights", step=11, digest="right")
    events = [event for event in events if event["t"] <= until]
    return accounting.Observed(events, [accounting.Injected(0.5, 4.1)], settled=1, ended=11 if until > 16 else 3)


def test_the_moments_cover_their_range_in_each_pass_and_in_the_whole_run(goodput: ModuleType) -> None:
    passes = goodput.schedule(4, 6, seed=0)
    assert passes == goodput.schedule(4, 6, seed=0) != goodput.schedule(4, 6, seed=1)
    assert sorted(int(24 * fault.phase) for faults in passes for fault in faults) == list(range(24))
    for faults in passes:
        assert sorted(int(6 * fault.phase) for fault in faults) == list(range(6))
        assert all(before.rank != after.rank for before, after in pairwise(faults))


def test_the_parts_of_the_lost_time_add_up_and_stay_out_of_the_normal_step(goodput: ModuleType) -> None:
    record = goodput.account(observed_fault())
    parts = {"system_ms": 800, "build_ms": 200, "warm_up_ms": 400, "later_ms": 250}
    others = {"recovery_ms": sum(parts.values()), "restore_ms": 300, "repeated_ms": 3100, "phase": 0.5}
    assert (record["steps"], record["measured_s"], record["step_ms"]) == (10, 14.75, 1000)
    assert record["faults"] == [parts | others | {"builds": 2, "graphs": 4, "repeated_steps": 2}]
    assert record["weights"] == {"step": 11, "digests": ["right", "right"]}


def test_a_fault_without_a_recovery_has_no_cost(goodput: ModuleType) -> None:
    record = goodput.account(observed_fault(until=8.0))
    assert (record["step_ms"], record["faults"], record["weights"]) == (1000, [], {})


@pytest.mark.parametrize(("drift_ms", "widest_ms"), [(0, 45), (80, 110)])
def test_the_interval_covers_the_true_loss_even_if_jobs_drift(goodput: ModuleType, drift_ms, widest_ms) -> None:
    """A recovery takes 400 ms, and the checkpoint interval 800 ms. Independent moments would give a margin of 75 ms."""
    noise = random.Random(0)

    def job(faults: list[Any]) -> list[dict[str, float]]:
        mean_ms = noise.gauss(400, drift_ms)
        return [
            {"phase": phase, "recovery_ms": noise.gauss(mean_ms, 40), "repeated_ms": 800 * ((phase + 0.11) % 1)}
            for _, phase, _ in faults
        ]

    mean_costs = sys.modules["goodput_results"].mean_costs
    losses = [mean_costs([*map(job, goodput.schedule(5, 8, seed))])["lost_ms"] for seed in range(200)]
    assert sum(abs(mean - 800) < margin for mean, margin in losses) >= 185
    assert sum(margin for _, margin in losses) / 200 < widest_ms


def test_systems_alternate_and_neither_a_failure_nor_an_interrupt_loses_finished_jobs(
    goodput: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    started, moments = [], {}
    errors = {"perdure-ddp-death-0": OSError("no such launcher"), "perdure-ddp-death-1": KeyboardInterrupt()}

    @contextmanager
    def running(case: Any, logs: Path, patience: float) -> Iterator[Any]:
        started.append(case.system.name)
        moments[case.system.name, case.pass_number] = case.injections
        if case.name in errors:
            raise errors.pop(case.name)
        yield SimpleNamespace(run=observed_fault)

    def invoke(options: str) -> tuple[int, list[str]]:
        started.clear()
        capsys.readouterr()
        chosen = "--workloads ddp --passes 2 --systems perdure torchrun"
        arguments = [f"--results={tmp_path / 'results.json'}", *chosen.split(), *options.split()]
        monkeypatch.setattr(sys, "argv", ["goodput.py", *arguments])
        return goodput.main(), started

    monkeypatch.setattr(goodput.goodput_run, "running", running)
    monkeypatch.setattr(goodput.goodput_run, "undisturbed_weights", lambda *_: {"11": ["right", "right"]})
    monkeypatch.setattr(goodput, "isolate_network", lambda: None)
    assert invoke("--minutes 0") == (0, [])
    assert invoke("") == (1, ["plain", "perdure", "torchrun", "plain", "torchrun", "perdure"])
    assert capsys.readouterr().out.endswith("All jobs end with bit-identical weights.\n")
    assert moments["perdure", 0] == moments["torchrun", 0] != moments["torchrun", 1]
    assert invoke("--missing") == (0, ["plain", "perdure", "plain", "perdure"])
    assert invoke("--passes 1 --systems torchrun") == (0, ["plain", "torchrun"])
    assert invoke("--markdown") == (0, [])
    printed = capsys.readouterr().out
    assert (
        "| DDP | perdure, README | 67.8 ± 0.0 | 1,000.0 | 0.0 ± 0.0 | 4,750 ± 0 | 4,750 ± 0 | - | 2 | 2 | 14.8 |"
        in printed
    )
    assert "| DDP | torchrun + DCP | 67.8 | 1,000.0 | 0.0 | 4,750 | 4,750 | - | 1 | 1 | 14.8 |" in printed


def run_of(system: str, workload: str, step_ms: int, recovery_ms: int = 950, digest: str = "right") -> Any:
    """Return the record of a job with one fault, which repeats 50 ms."""
    fault = {"phase": 0.5, "recovery_ms": recovery_ms, "repeated_ms": 50, "repeated_steps": 0}
    run = {"name": step_ms, "system": system, "label": system, "workload": workload, "fault": "death", "failure": None}
    return run | {
        "begins_cell": False,
        "step_ms": step_ms,
        "steps": 40,
        "measured_s": (40 * step_ms + recovery_ms + 50) / 1e3,
        "faults": [fault],
        "weights": {"step": 5, "digests": digest},
    }


@pytest.fixture
def table(goodput: ModuleType) -> Any:
    runs = [run_of("plain", "ddp", 100), run_of("torchft", "ddp", 125), run_of("perdure", "ddp", 100, 940)]
    runs += [run_of("plain", "fsdp", 100), run_of("perdure", "fsdp", 100), run_of("nvrx", "fsdp", 100, 1950, "wrong")]
    runs += [run_of("plain", "ddp", 110), run_of("perdure", "ddp", 110, 960)]
    return goodput.evaluate({"runs": runs, "weights": {"ddp": {"5": "right"}, "fsdp": {"5": "right"}}})


def test_goodput_counts_both_slower_steps_and_faults(table) -> None:
    found = {(cell.system, cell.workload.name): cell.goodput.mean for cell in table}
    assert found["perdure", "fsdp"] == pytest.approx(4 / 5)
    assert found["torchft", "ddp"] == pytest.approx(4 / 6)


def test_the_first_fault_of_each_job_is_reported_apart_from_the_later_ones(goodput) -> None:
    """The first faults are neither those with the earliest phases, nor the cheapest. One job ends after its first."""

    def job(step_ms: int, *repeated_ms: int) -> Any:
        faults = [
            {"phase": 0.9 - index / 4, "recovery_ms": 1000, "repeated_ms": each, "repeated_steps": 1}
            for index, each in enumerate(repeated_ms)
        ]
        return run_of("perdure", "ddp", step_ms) | {"faults": faults}

    runs = [run_of("plain", "ddp", 100), job(101, 3000, 100, 300), job(102, 5000, 500, 700), job(103, 4000)]
    (cell,) = goodput.evaluate({"runs": runs, "weights": {}})
    shown = goodput.goodput_tables.summary(cell)
    assert (shown["a job's first"], shown["the later ones"]) == ("5,000 ± 2,483", "1,400 ± 2,542")
    assert shown["faults"] == "7"


def test_faults_arrive_at_the_stated_rate(goodput, monkeypatch) -> None:
    """The job has steps of 0.25 s and a checkpoint every four, and each of its recoveries takes 1.5 s."""
    clock = SimpleNamespace(now=0.0, lost_s=0.0)
    kills = []

    def sleep(seconds):
        clock.now += seconds

    def kill(pids):
        kills.append(clock.now)
        clock.lost_s += 1.5
        clock.now += 1.5

    class Driver(goodput.goodput_run.Driver):
        def newest_step(self):
            return int((clock.now - clock.lost_s) / 0.25)

        def wait_for_step(self, step, limit_s):
            finished = step * 0.25 + clock.lost_s
            clock.now = max(clock.now, finished)
            return finished

        def settle(self):
            sleep(5)

    job = MagicMock(events=lambda *_, **__: [{"pid": 0}])
    case = goodput.Case(goodput.SYSTEMS["torchrun"], goodput.WORKLOADS["ddp"], goodput.Fault.DEATH, 0)
    case = case._replace(injections=goodput.schedule(1, 20, seed=0)[0])
    monkeypatch.setattr(goodput.goodput_run, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr(goodput.goodput_run, "kill", kill)
    monkeypatch.setattr(goodput.goodput_run, "normal_step_s", lambda _: 0.25)
    Driver(job, case, None, patience=1).run()
    assert [int((moment - 5.25) / 10) for moment in kills] == list(range(20))
    assert clock.now == pytest.approx(205.25, abs=0.25)


@pytest.mark.parametrize("workload", ["ddp", "fsdp"])
def test_all_systems_write_durable_checkpoints_at_one_interval(goodput, tmp_path, workload) -> None:
    setup = goodput.goodput_run.Setup(goodput.WORKLOADS[workload], tmp_path / "local", tmp_path / "durable", losses=1)
    for system in goodput.SYSTEMS.values():
        job = MagicMock(folder=tmp_path, essential=[])
        system.start(job, setup)
        words = {word for call in job.start.call_args_list for word in call.args[0]}
        ours = {f"--save={setup.durable}", "--save-interval=100"}
        theirs = {f"--durable={setup.durable}", "--durable-interval=100"}
        assert words & (ours | theirs) == (ours if system.is_perdure else theirs), system.name


def test_wrong_weights_are_marked(goodput, table) -> None:
    assert [cell.system for cell in table if "*" in goodput.goodput_tables.marks(cell)] == ["nvrx"]


@pytest.mark.release
@pytest.mark.slow
def test_a_short_training_under_perdure_ends_with_the_undisturbed_weights(tmp_path: Path) -> None:
    options = ["--quick", "--systems", "perdure", "--patience=5", f"--results={tmp_path / 'results.json'}"]
    command = [sys.executable, str(BENCHMARKS / "goodput.py"), "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert row["is_exact"], row
    assert [fault["builds"] for fault in row["faults"]] == [2, 2]
    assert row["measured_s"] >= 20


def test_the_tuned_row_is_published_and_has_the_peers_formula(goodput: ModuleType) -> None:
    assert "perdure-tuned" in goodput.DEFAULT_SYSTEMS
    tuned = goodput.SYSTEMS["perdure-tuned"]
    assert [tuned.interval(goodput.WORKLOADS[name], goodput.Fault.DEATH) for name in ("ddp", "fsdp")] == [7, 1]

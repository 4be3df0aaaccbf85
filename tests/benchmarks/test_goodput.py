"""The goodput benchmark's plan, schedule, accounting, aims and chart are right, and it runs. Speed is not tested."""

import importlib
import json
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


@pytest.fixture
def goodput(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    monkeypatch.syspath_prepend(BENCHMARKS)
    yield importlib.import_module("goodput")
    for script in BENCHMARKS.glob("*.py"):
        if getattr(sys.modules.get(script.stem), "__file__", None) == str(script):
            del sys.modules[script.stem]


def both(t: float, kind: str, **fields: Any) -> list[dict[str, Any]]:
    return [{"t": t, "kind": kind, "rank": rank, **fields} for rank in range(2)]


def observed_fault(until: float = 20.0) -> Any:
    """Steps take 1 s. Rank 1 is killed at 4.1 s in its update of step 4, and both ranks resume from step 1."""
    accounting = sys.modules["goodput_accounting"]
    events = both(0.0, "enter")
    events += [event for step in (1, 2, 3) for event in both(step, "step", step=step, graphs=1)]
    events += both(4.2, "step", step=4)[:1]
    events += [*both(4.5, "enter"), *both(4.6, "joined"), *both(4.8, "built")]
    events += [*both(5.1, "restored", step=1), *both(6.5, "step", step=2, graphs=2)]
    events += [event for step in range(3, 12) for event in both(step + 4.5, "step", step=step)]
    events += both(15.5, "weights", step=11, digest="right")
    events = [event for event in events if event["t"] <= until]
    return accounting.Observed(events, [accounting.Injected(0, 4.1)], settled=1.0, began=3.0, ended=until)


def test_all_systems_get_the_same_faults_and_each_seed_loses_half_a_step(goodput: ModuleType) -> None:
    case = goodput.Case(goodput.SYSTEMS["perdure"], goodput.WORKLOADS["ddp"], goodput.Fault.DEATH, periods=2)
    faults = list(goodput.schedule(case))
    other = case._replace(system=goodput.SYSTEMS["nvrx"], workload=goodput.WORKLOADS["large"])
    assert faults == list(goodput.schedule(other))
    assert [fault.at_s // 10 for fault in faults] == list(range(6))
    assert all(before.rank != after.rank for before, after in pairwise(faults))
    assert sorted(int(6 * fault.phase) for fault in faults) == list(range(6))
    for seed in case.seeds:
        assert statistics.mean(fault.phase for fault in faults if fault.seed == seed) == pytest.approx(0.5)
    assert list(goodput.schedule(case._replace(fault=goodput.Fault.NONE))) == []


def test_the_parts_of_the_lost_time_add_up_and_only_the_recovery_is_counted(goodput: ModuleType) -> None:
    record = goodput.account(observed_fault(), [0, 1, 2], 6.0)
    first, second = record["stretches"]
    assert (record["step_ms"], first["steps"], second["steps"], second["faults"]) == (1000, 1.5, 6, [])
    parts = {"system_ms": 800, "build_ms": 200, "warm_up_ms": 400, "repeated_ms": 3100}
    others = {"lost_ms": sum(parts.values()), "restore_ms": 300, "later_ms": 0, "next_step_ms": 2400}
    assert first["faults"] == [parts | others | {"builds": 2, "graphs": 4, "repeated_steps": 2}]
    assert record["weights"] == {"step": 11, "digests": ["right", "right"]}


def test_a_job_that_never_gets_past_its_fault_has_no_progress_and_no_cost(goodput: ModuleType) -> None:
    record = goodput.account(observed_fault(until=8.0), [0], 5.0)
    assert (record["stretches"], record["weights"]) == ([{"seed": 0, "steps": 0, "injected": 1, "faults": []}], {})


def test_a_failing_job_ends_no_invocation_and_is_the_only_one_that_is_missing(
    goodput: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    started, broken = [], {"perdure"}

    @contextmanager
    def running(case: Any, logs: Path, patience: float) -> Iterator[Any]:
        started.append(case.system.name)
        if case.system.name in broken:
            raise OSError("no such launcher")
        yield SimpleNamespace(run=observed_fault)

    def invoke(options: str) -> tuple[int, list[str]]:
        started.clear()
        chosen = "--workloads ddp --faults death --seeds 0 --periods 1 --systems perdure torchrun"
        arguments = [f"--results={tmp_path / 'results.json'}", *chosen.split(), *options.split()]
        monkeypatch.setattr(sys, "argv", ["goodput.py", *arguments])
        return goodput.main(), started

    monkeypatch.setattr(goodput.goodput_run, "running", running)
    monkeypatch.setattr(goodput.goodput_run, "undisturbed_weights", lambda *_: {"11": ["right", "right"]})
    monkeypatch.setattr(goodput, "isolate_network", lambda: None)
    assert invoke("--plan") == invoke("--minutes 0.5") == (0, [])
    assert invoke("") == (1, ["plain", "perdure", "torchrun"])
    broken.clear()
    assert invoke("--missing") == (0, ["plain", "perdure"])
    capsys.readouterr()
    assert invoke("--markdown") == (0, [])
    printed = capsys.readouterr().out
    assert "| DDP | perdure, hot spare | 4,500 ms | 800 | 300 | 200 | 400 | 3,100 |" in printed
    assert "| perdure, hot spare | not measured | 55.0 % |" in printed
    assert printed.endswith("All jobs end with bit-identical weights.\n")


def run_of(system: str, workload: str, percents: list[int], lost_ms: float = 100, digest: str = "right") -> Any:
    """Return a job's record. Its stretches have 100 steps of the reference."""
    costs = [{"lost_ms": lost_ms, "graphs": 0}]
    stretches = [{"seed": seed, "steps": steps, "faults": costs} for seed, steps in enumerate(percents)]
    run = {"system": system, "label": system, "workload": workload, "fault": "death", "period_s": 10, "failure": None}
    run |= {"step_ms": 100, "stretch_s": 10, "scheduled": len(percents), "stretches": stretches}
    return run | {"weights": {"step": 5, "digests": [digest]}}


@pytest.fixture
def table(goodput: ModuleType) -> Any:
    runs = [run_of("plain", "ddp", []), run_of("perdure", "ddp", [97, 93, 98]), run_of("torchft", "ddp", [92])]
    runs += [run_of("baseline", "ddp", [80], lost_ms=199), run_of("plain", "fsdp", [])]
    runs += [run_of("perdure", "fsdp", [90, 85, 91]), run_of("nvrx", "fsdp", [80, 81, 86], digest="wrong")]
    runs += [run_of("plain", "ddp", []) | {"step_ms": 50}, run_of("torchrun", "ddp", [100])]
    weights = {"5": ["right"]}
    return goodput.evaluate({"runs": runs, "weights": {"ddp": weights, "fsdp": weights}})


def test_an_aim_is_met_only_beyond_the_spread_and_never_without_figures(goodput: ModuleType, table: Any) -> None:
    results = {aim: result for aim, result, _ in goodput.goodput_tables.aim_rows(table)}
    assert results["DDP: first, with no overlap of the seeds"] == results["DDP: 96 % goodput"] == "met"
    assert results["FSDP2: first, with no overlap of the seeds"] == results["FSDP2: 92 % goodput"] == "missed"
    assert results["DDP: at most half of the baseline's time lost per death"] == "missed"
    assert results["FSDP2: at most half of the baseline's time lost per death"] == "not measured"


def test_the_chart_has_all_columns_with_ranges_and_marks_wrong_weights(goodput: ModuleType, table: Any) -> None:
    chart = ElementTree.fromstring(goodput.goodput_chart.draw(table))
    texts = [element.text for element in chart.findall("{*}text") if element.text]
    assert texts[3:9] == ["perdure", "torchft", "torchrun", "nvrx", "No faults", "DDP"]
    assert texts[13:19] == ["DDP", "SIGKILL every 10 s", "97.0%", "93.0 to 98.0", "92.0%", "50.0%"]
    assert {"needs replicas", "81.0%*", "480 MB of state", "Slow storage"} <= set(texts)
    widths = {element.get("class"): float(element.attrib["width"]) for element in chart.findall("{*}rect")}
    assert (widths["peer"], widths["ours"]) == pytest.approx((0.81 * widths["track"], 0.9 * widths["track"]), abs=0.1)


@pytest.mark.release
@pytest.mark.slow
def test_a_short_training_under_perdure_ends_with_the_undisturbed_weights(tmp_path: Path) -> None:
    options = ["--quick", "--systems=perdure", "--patience=5", f"--results={tmp_path / 'results.json'}"]
    command = [sys.executable, str(BENCHMARKS / "goodput.py"), "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert row["is_exact"], row
    assert [fault["builds"] for fault in row["faults"]] == [2]

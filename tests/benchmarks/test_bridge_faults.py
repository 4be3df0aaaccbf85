"""The plan, the accounting and the aims of the benchmark of Bridge's faults, and a short run. Speed is not tested."""

import json
import statistics
import subprocess
import sys

import pytest

from .running import BENCHMARKS, imported


@pytest.fixture
def benchmark(monkeypatch):
    with imported("bridge_faults", monkeypatch) as module:
        yield module


@pytest.fixture
def accounting(benchmark):
    return sys.modules["bridge_faults_accounting"]


def event(t, kind, **fields):
    return {"t": t, "kind": kind, **fields}


def steps(numbers, *, first_t, step_s=1.0):
    return [event(first_t + index * step_s, "step", step=number) for index, number in enumerate(numbers)]


def test_the_faults_of_each_kind_average_the_middle_of_a_local_interval(accounting):
    faults = accounting.planned_faults(accounting.ROUNDS)
    assert [fault.kind for fault in faults] == [*accounting.KINDS, "kill", "exception", "hang", "node"]
    assert faults == sorted(faults)
    assert faults[0].step > accounting.HEALTHY_STEPS[-1]
    for kind in accounting.KINDS:
        unsaved = [(fault.step - 1) % accounting.LOCAL_INTERVAL for fault in faults if fault.kind == kind]
        assert statistics.mean(unsaved) == 2, kind
        assert len(set(unsaved)) == len(unsaved), kind


def test_a_fault_loses_the_time_until_a_new_step_and_neither_it_nor_a_hold_counts_as_a_healthy_step(accounting):
    events = [event(0, "start"), event(1, "step", step=1), event(9, "released"), *steps(range(2, 33), first_t=10)]
    events += [event(40.5, "fault", fault="kill", step=33), event(50, "start"), event(50.1, "start")]
    events += steps([31, 32, 33], first_t=53, step_s=3)
    events += [event(60, "digest", step=33, rank=0, digest="a"), event(70, "released"), event(72, "step", step=34)]
    assert accounting.account(events, failed=[]) == {
        "before_faults_ms": 1000,
        "between_faults_ms": pytest.approx((1000 + 1000 + 2000) / 3, abs=0.1),
        "faults": [{"kind": "kill", "step": 33, "failed": False, "seconds": 18.5, "repeated_steps": 2}],
        "digests": {"33/0": "a"},
    }


def test_a_step_that_a_preempted_job_finishes_but_does_not_save_is_repeated(accounting):
    fault = event(2.5, "fault", fault="preemption", step=3)
    events = [*steps([1, 2], first_t=1), fault, event(3, "step", step=3), event(20, "start")]
    assert accounting.recovery_of(fault, events + steps([3], first_t=21)) is None
    assert accounting.recovery_of(fault, events + steps([3, 4], first_t=21)) == {"seconds": 19.5, "repeated_steps": 1}


def test_a_fault_that_needed_another_launch_has_no_time(accounting):
    events = [event(1, "step", step=1), event(2, "fault", fault="hang", step=2), event(90, "start")]
    (fault,) = accounting.account([*events, event(91, "step", step=2)], failed=[2])["faults"]
    assert fault == {"kind": "hang", "step": 2, "failed": True}


@pytest.mark.parametrize(
    ("digests", "verdict"),
    [({"1/0": "a"}, True), ({"1/0": "a", "9/0": "b"}, None), ({"1/0": "x", "9/0": "b"}, False), ({}, None)],
)
def test_the_bits_are_equal_only_if_every_digest_was_compared(accounting, digests, verdict):
    assert accounting.has_same_bits({"digests": digests}, {"digests": {"1/0": "a", "2/0": "b"}}) is verdict


def row(step_ms, **faults):
    """Return a stored row. Each fault is its seconds and repeated steps, or None if it has failed."""
    found = []
    for kind, result in faults.items():
        figures = {"seconds": result[0], "repeated_steps": result[1]} if result else {}
        found.append({"kind": kind, "step": 40, "failed": result is None, **figures})
    return {"before_faults_ms": step_ms, "between_faults_ms": None, "faults": found, "digests": {}, "hang_timeout_s": 8}


RESULTS = {
    "torchrun": row(100, kill=(1, 0), hang=None),
    "ft_launcher": row(500, kill=(20, 1), hang=(28, 3), preemption=(40, 3)),
    "nvrx-in-process": row(600, kill=(20, 2), hang=(12, 2), preemption=(30, 0)),
    "perdure": row(550, kill=(4, 2), hang=(10, 0), node=(99, 9), preemption=(90, 0)),
    "perdure-equal": row(540, kill=(4, 2), hang=None, preemption=(90, 0)),
    "perdure-in-process": row(530, kill=(9, 2), hang=(13, 0)),
}


def test_each_aim_takes_the_better_nvrx_row_and_only_the_faults_that_all_have(benchmark):
    found = [(aim.system, aim.ours, aim.theirs, aim.peer, aim.is_met) for aim in benchmark.aims(RESULTS)]
    assert found == [
        ("perdure", 4, 20, "nvrx-in-process", True),
        ("perdure-in-process", 13, 12, "nvrx-in-process", False),
        ("perdure-equal", 2, 1, "ft_launcher", False),
        ("perdure-equal", 0, 0, "nvrx-in-process", True),
        ("perdure-equal", 540, 500, "ft_launcher", False),
    ]
    assert benchmark.aims({"perdure": RESULTS["perdure"]}) == []


def test_stored_rows_are_printed_without_a_run_even_if_they_are_incomplete(benchmark, tmp_path, monkeypatch, capsys):
    (tmp_path / "results.json").write_text(json.dumps(RESULTS))
    arguments = [f"--results={tmp_path / 'results.json'}", "--markdown", "--systems"]
    monkeypatch.setattr(sys, "argv", ["bridge_faults.py", *arguments])
    assert benchmark.main() == 0
    printed = capsys.readouterr().out
    assert "| torchrun | 1.0 s; 0 | - | FAILED | - | - | 100 ms | - | not compared |" in printed
    assert "ratio 0.20, aim 0.33: met" in printed


@pytest.mark.parametrize(
    ("change", "is_measured"),
    [({}, False), ({"is_complete": False}, True), ({"hang_timeout_s": 40}, True), ({"plan": [[7, "kill"]]}, True)],
)
def test_an_interrupted_run_continues_with_the_missing_rows(benchmark, tmp_path, monkeypatch, change, is_measured):
    arguments = [f"--results={tmp_path / 'results.json'}", "--missing", "--systems", "perdure", "torchrun"]
    monkeypatch.setattr(sys, "argv", ["bridge_faults.py", *arguments])
    options = benchmark.parse_options()
    stored = benchmark.conditions_of(options) | {"is_complete": True} | change
    options.results.write_text(json.dumps({"perdure": stored}))
    assert benchmark.missing_rows(options) == ["perdure"] * is_measured + ["torchrun"]


def test_a_dead_port_has_its_own_job_file_and_table(benchmark, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["bridge_faults.py"])
    usual = benchmark.parse_options()
    monkeypatch.setattr(sys, "argv", ["bridge_faults.py", "--dead-port"])
    options = benchmark.parse_options()
    assert [fault.kind for fault in benchmark.plan_of(options)] == ["port"]
    assert options.results != usual.results
    lines = benchmark.table({"perdure": row(500, port=(6, 2)), "torchrun": row(400, port=None)})
    assert [line[1] for line in lines] == ["dead port", "6.0 s; 2", "FAILED"]


@pytest.mark.release
@pytest.mark.netns
@pytest.mark.stub
@pytest.mark.timeout(2400)
def test_perdure_recovers_from_each_kind_of_fault_with_the_undisturbed_bits(gpus, tmp_path):
    """The peers are left out, because their packages need the network."""
    options = ["--quick", "--json", "--hang-timeout=20", "--notice=60", "--patience=700", "--minutes=35"]
    options += [f"--results={tmp_path / 'results.json'}", "--systems", "perdure", "plain"]
    command = [sys.executable, BENCHMARKS / "bridge_faults.py", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2350, check=False)
    assert done.returncode == 0, done.stderr
    ours, plain = json.loads(done.stdout)["systems"].values()
    assert [fault["kind"] for fault in ours["faults"]] == ["kill", "exception", "hang", "node", "preemption"]
    assert len(ours["digests"]) == 2 * 6
    assert ours["digests"].items() <= plain["digests"].items()

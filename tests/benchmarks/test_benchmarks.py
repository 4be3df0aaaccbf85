"""The benchmarks run and produce output in the expected format. Speed is not tested."""

import json
import runpy
import sys

import pytest

from .running import BENCHMARKS, harness, run

pytestmark = pytest.mark.slow
SCRIPTS = [
    "restart.py",
    "overhead.py",
    "step_cost.py",
    "step_path.py",
    "standby.py",
    "transfer.py",
    "scale.py",
    "report_bursts.py",
    "large_world.py",
    "stragglers.py",
    "validation.py",
    "compilation.py",
    "mistakes.py",
    "kept_code.py",
]


def test_a_round_costs_five_messages_for_each_agent() -> None:
    """Abort, idle report, plan, entry report and acknowledgement, plus one fault report."""
    done = run("peers/scale_simulated.py", "--agents=300", "--ranks-per-agent=8", "--rounds=2")
    assert done.returncode == 0, done.stderr
    costs = json.loads(done.stdout)
    assert (costs["messages"], costs["messages_to_plan"]) == (5 * 300 + 1, 3 * 300 + 1)


@pytest.mark.parametrize("script", SCRIPTS)
def test_every_benchmark_has_help(script: str) -> None:
    shown = run(script, "--help")
    assert shown.returncode == 0
    assert "--json" in shown.stdout
    assert "--quick" in shown.stdout


def test_the_patches_that_disable_mechanisms_still_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "harness", harness())
    mechanisms = runpy.run_path(str(BENCHMARKS / "mechanisms.py"))
    for case in mechanisms["CASES"].values():
        for patch in (case.off, *mechanisms["storage_patches"](case)):
            source = (BENCHMARKS.parent / patch.path).read_text()
            compile(mechanisms["patched"](source, patch), patch.path, "exec")


def test_quick_changes_defaults_but_not_explicit_options(monkeypatch: pytest.MonkeyPatch) -> None:
    parser = harness().argument_parser("")
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--ranks", type=int, default=1024)
    monkeypatch.setattr(sys, "argv", ["benchmark", "--quick", "--ranks=8"])
    options = harness().parse_options(parser, runs=1, ranks=2)
    assert (options.runs, options.ranks) == (1, 8)


def test_ratio_is_the_peer_median_divided_by_ours() -> None:
    row = harness().Row("exception ranks=2", "restart", "ms", [10.0, 20.0, 30.0], [400.0, 100.0], "peer 1.0").as_dict()
    assert row["ours"] == 20.0
    assert row["peer"] == 250.0
    assert row["ratio"] == 12.5
    assert row["ours_spread"] == [10.0, 30.0]
    assert row["runs"] == 3


def test_a_job_leaves_neither_processes_nor_files() -> None:
    module = harness()
    daemon = "import os, time\nif os.fork() == 0:\n os.setsid()\n print('up', flush=True)\n time.sleep(600)"
    with module.Job() as job:
        job.start([sys.executable, "-c", daemon])
        job.wait_for("daemon", lambda: "up" in job.tail(), 10.0)
        assert job.members()
        folder = job.folder
    job.wait_for("exit of the killed daemon", lambda: not job.members(), 60.0)
    assert not folder.exists()

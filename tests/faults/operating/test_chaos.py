"""Fault injection with `perdure chaos`: each planned fault happens once, across restarts, and is reported."""

import json
import os
import re
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ...tree import ROOT
from ...warm import run_warm
from ..harness import PERDURE, SLOW_HANGS, Job

EXAMPLES = ROOT / "examples"


def run_chaos(job: Job, plan: str = "") -> tuple[int, list[dict[str, Any]], str]:
    """Run `perdure chaos` and return its exit code, report and stderr. Without a plan, it only reports."""
    path = job.folder / "plan.toml"
    path.write_text(plan)
    command = [str(PERDURE), "chaos", *([str(path)] if plan else []), "--run-dir", str(job.run_dir), "--json"]
    done = run_warm(command, env=job.env, torch=False)
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()], done.stderr


def test_a_rank_is_killed_at_a_step_and_the_outcome_is_reported(launch: Callable[..., Job]) -> None:
    job = launch(nproc=3)
    before = job.wait_round(0)
    code, (outcome,), said = run_chaos(job, '[[fault]]\nkind = "sigkill"\nrank = 1\nstep = 5')
    assert code == 0, said
    job.survivors(before, job.wait_round(1), dead={1})
    assert outcome["step"] >= 5
    assert outcome["found_by"] == "its death"
    assert outcome["rightly"] is True
    assert 0 < outcome["found_ms"] <= outcome["back_ms"]
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.release
def test_simulate_fault_fires_once_across_a_controller_restart(launch: Callable[..., Job]) -> None:
    job = launch(nproc=2, simulate_fault=True, simulated_fault_type="rank_killed", simulated_fault_rank=1)
    before, after = job.wait_round(0), job.wait_round(1)
    job.survivors(before, after, dead={1})
    job.wait_log("recovered")
    os.kill(job.controller_pid(), signal.SIGKILL)
    job.wait_log("agent", "is back")
    assert job.finish() == 0
    job.assert_rounds(2)


KINDS = {
    "exception": "its own report",
    "exit": "its exit",
    "sigstop": "its missing progress",
    "gil_held": "its missing progress",
    "endless_loop": "its missing progress",
    "controller_loss": "its successor",
}
"""Fault kind -> how the fault is detected."""


def test_each_fault_kind_is_injected_once_and_attributed_to_its_target(launch: Callable[..., Job]) -> None:
    job = launch(nproc=2, num_in_job_restarts="off", **SLOW_HANGS)
    job.wait_round(0)
    # One fault per round, after its first ping: before that, an endless loop counts as setup.
    plan = "".join(f'[[fault]]\nkind = "{kind}"\nstep = {100_000 * index + 5}\n' for index, kind in enumerate(KINDS))
    code, found, said = run_chaos(job, "seed = 1\n" + plan)
    assert code == 0, said
    assert {each["kind"]: each["found_by"] for each in found} == KINDS, job.output()
    assert [each["rightly"] for each in found] == [True] * 5 + [None]
    assert all(each["back_ms"] >= each["found_ms"] > 0 for each in found)
    assert job.finish() == 0
    job.assert_rounds(6)
    assert job.endpoint()["incarnation"] == 2


@pytest.mark.release
def test_a_partitioned_node_rejoins_and_replaces_a_lost_node(launch: Callable[..., Job]) -> None:
    job = launch(nproc=1, nodes=("n0", "n1", "n2"), respawn=False, min_world_size=2)
    job.wait_round(0)
    wanted = {"found_by": "its lost connection", "rightly": True}
    cut = '[[fault]]\nkind = "network_cut"\nrank = 2\nafter = "10ms"\nlasts = "2s"'
    code, (outcome,), said = run_chaos(job, cut)
    assert code == 0, said
    assert outcome.items() >= {"whom": "node n2", **wanted}.items()
    job.wait_log("agent", "n2 is back")

    code, (outcome,), said = run_chaos(job, '[[fault]]\nkind = "node_loss"\nrank = 1\nafter = "10ms"')
    assert code == 0, said
    assert outcome.items() >= {"whom": "node n1", **wanted}.items()
    assert job.agents.pop("n1").wait(60) == -9
    assert {each.slot for each in job.wait_round(2).values()} == {"n0/0", "n2/0"}
    assert job.finish() == 0


@pytest.mark.release
@pytest.mark.loses_work("suspect_state", "failing_storage")
def test_an_injected_bit_flip_and_a_full_disk_are_detected(launch: Callable[..., Job], tmp_path: Path) -> None:
    job = launch(
        """
        from saving_kit import stand, train_and_save
        def fault(round, step):
            if (round.index, step) == (0, 21) and stand(round, step):
                raise RuntimeError("now")
        train_and_save(fault)
        """,
        nproc=2,
        save=tmp_path / "save",
        respawn=False,
    )
    job.wait_log("checkpoint", "step 20 ")  # the round's last checkpoint, so no later one supersedes it
    code, _, said = run_chaos(job, '[[fault]]\nkind = "bit_flip"\nafter = "10ms"')
    assert code == 0, said
    job.wait_log("chaos", "fault injection: flipped")
    job.set_flag("go-0")
    assert {(each.more["step"], each.more["wrong"]) for each in job.wait_round(2, "resumed").values()} == {(10, "")}
    _, (flipped,), _ = run_chaos(job)
    assert "is bad" in flipped["found"]

    with ThreadPoolExecutor() as thread:
        breaking = thread.submit(run_chaos, job, '[[fault]]\nkind = "disk_full"\nafter = "10ms"\nlasts = "200s"')
        job.wait_for(lambda: any("File too large" in line["text"] for line in job.log()), "a save to fail")
        assert job.finish() == 99, "the disk is still full, so the latest checkpoint has failed"
    code, (full,), said = breaking.result()
    assert code == 0, said
    assert "File too large" in full["found"]


@pytest.mark.release
@pytest.mark.loses_work("suspect_state")
def test_the_example_diagnoses_each_injected_corruption(launch: Callable[..., Job], tmp_path: Path) -> None:
    source = f"""
        cores = sorted(os.sched_getaffinity(0))  # each process has another device than the one before it
        os.sched_setaffinity(0, {{cores[int(os.environ["PERDURE_SLOT"][-1]) % len(cores)]}})
        sys.path.append({str(EXAMPLES)!r})
        sys.argv = ["train_gpt.py", "--steps=12"]
        import train_gpt
        wait_flag("planned")
        train_gpt.main()
        train_gpt.main()  # left alone
        """
    job = launch(source, nproc=3, active_world_size=2, save=tmp_path / "saves", save_interval=2)
    job.wait_log("listening")
    plan = re.sub(r"step = (\d)0", r"step = \1", (EXAMPLES / "wrong_results.toml").read_text())
    with ThreadPoolExecutor() as pool:
        report = pool.submit(run_chaos, job, plan)
        job.wait_log("chaos_plan")
        job.set_flag("planned")
        code, found, said = report.result()
    assert code == 0, said
    verdicts = [(each["step"], each["blamed"], each["rightly"]) for each in found]
    assert verdicts == [(3, "transient", True), (6, "correct", True), (9, "persistent", True)]
    assert job.wait_end() == 0
    disturbed, alone = re.findall(r"final (step=12 .*)", job.output())
    assert disturbed == alone, "the results must be bit-identical"

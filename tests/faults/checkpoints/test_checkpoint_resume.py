"""Checkpoint selection on resume: damaged, foreign, incomplete, stale and crashing checkpoints are skipped."""

import json
import os
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from perdure.checkpoint_io.format.names import saving_name
from perdure.protocol.checkpoints import SaveId

from ...warm import run_warm
from ..checkpoint_progress import assert_no_restart, finished, published, unfinished, wait_next
from ..harness import KITS, PERDURE, Job
from ..processes import kill_all_with, processes_with, shared_memory
from ..saving_jobs import INTERVAL, KIT, LONG_S, QUIET, SOURCE, assert_good, resumes, train, verified, wait_committed

STEPS = [10, 20, 30, 40, 50]
PATIENT = "train_and_save(patience_s=15)"
"""For tests that need each checkpoint committed before the next one starts, even if the writer starts slowly."""

shares_original_job = pytest.mark.xdist_group("original")
"""Runs the tests that share the `original` fixture in one xdist worker."""


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with two-rank checkpoints of STEPS."""
    folder = tmp_path_factory.mktemp("original")
    options: dict[str, Any] = {**KIT, "save": str(folder / "saves"), "env": QUIET}
    job = Job(folder / "job", SOURCE + f"train_and_save(steps={STEPS[-1]})", **options).start()
    try:
        assert job.wait_end(LONG_S) == 0
        job.assert_nothing_left()
    finally:
        job.kill_everything()
    assert published(folder / "saves") == STEPS
    return folder / "saves"


@pytest.fixture
def saves(original: Path, tmp_path: Path) -> Path:
    """Return a copy of `original` that the test may damage."""
    return Path(shutil.copytree(original, tmp_path / "saves"))


def of(folder: Path, step: int, name: str = "") -> Path:
    return folder / f"iter_{step:07d}" / name


def flip(path: Path) -> None:
    """Flip one bit in the middle of a file."""
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 4
    path.write_bytes(content)


def resumed_steps(job: Job) -> list[int]:
    """Return the step that each round restored, or -1 for a round that did not complete a restore."""
    reported = resumes(job)
    return [reported[index][0].more["step"] if index in reported else -1 for index in sorted(job.rounds())]


def problems(folder: Path) -> str:
    """Return the output of `perdure checkpoints verify`, which must fail."""
    done = run_warm([PERDURE, "checkpoints", "--save", folder, "verify"], torch=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout + done.stderr


# ---- damage ---------------------------------------------------------------------------------------------------


@shares_original_job
@pytest.mark.loses_work("damaged_checkpoint")
def test_a_flipped_bit_in_any_file_falls_back_to_an_older_checkpoint(launch: Callable[..., Job], saves: Path) -> None:
    """The damage is detected at startup or during the read, and is logged. Damaged checkpoints are not deleted."""
    flip(of(saves, 50, "__1_0.distcp"))
    flip(of(saves, 40, "manifest.json"))
    flip(of(saves, 30, "__0.shard"))
    flip(next(of(saves, 20).glob("__*_1.distcp")))
    flip(of(saves, 10, ".metadata"))  # restore does not read this file
    reported = problems(saves)
    for name in ("__1_0.distcp", "manifest.json", "rank 0: not a sidecar", "_1.distcp", ".metadata"):
        assert name in reported, reported

    job = train(launch, saves)
    job.wait_event("resumed", LONG_S, round=2)
    assert_good(job)
    assert resumed_steps(job)[-1] == 10, job.output()
    for step in (50, 40, 30, 20):
        job.wait_log("bad_save", f"step {step} (round 0): ")
    job.assert_rounds(3)
    wait_replaced(job, saves, 20)
    verified_step(saves, 20)
    assert job.finish(LONG_S) == 0
    kept = {name.partition(".")[0].replace("bad_", "iter_") for name in os.listdir(saves)}
    assert {f"iter_{step:07d}" for step in (50, 40, 30)} <= kept, kept
    assert list(saves.glob("*_0000050*/BAD-1")), "a marker must keep later jobs from reading it"
    assert ".metadata" in problems(saves)


def wait_replaced(job: Job, folder: Path, step: int) -> None:
    """Wait until a new checkpoint of `step` has replaced the earlier job's, which is kept under another name."""

    def replaced() -> bool:
        return len(list(folder.glob(f"bad_{step:07d}.*/BAD"))) == 1 and of(folder, step, "manifest.json").exists()

    job.wait_for(replaced, f"another save of step {step}", LONG_S)


def verified_step(folder: Path, step: int) -> None:
    command = [PERDURE, "checkpoints", "--save", folder, "verify", "--step", str(step)]
    done = run_warm(command, torch=False)
    assert done.returncode == 0, done.stdout + done.stderr


FOREIGN = """
import sys, torch
import torch.distributed.checkpoint as dcp
dcp.save({"w": torch.ones(4)}, checkpoint_id=sys.argv[1], no_dist=True)
"""


@pytest.mark.release
@shares_original_job
@pytest.mark.loses_work("damaged_checkpoint", "missing_checkpoint")
def test_invalid_checkpoint_directories_are_skipped(launch: Callable[..., Job], saves: Path) -> None:
    """An empty directory with a high step, a missing manifest, a truncated file, and a plain torch checkpoint."""
    of(saves, 9999).mkdir()
    of(saves, 50, "manifest.json").unlink()
    os.truncate(of(saves, 40, "__1_0.distcp"), 1000)
    run_warm([sys.executable, "-W", "ignore", "-c", FOREIGN, of(saves, 8888)]).check_returncode()
    job = train(launch, saves)
    job.wait_event("resumed", LONG_S, round=0)
    assert resumed_steps(job) == [30]
    job.wait_log("running")
    lines = "\n".join(line["text"] for line in job.log())
    for part in ("iter_0009999", "iter_0008888", "step 50", "step 40"):
        assert part in lines, lines
    assert_good(job)
    assert_no_restart(job)
    wait_committed(job, saves, 60)
    assert job.finish(LONG_S) == 0
    assert {8888, 9999} <= set(published(saves)), "foreign directories must be left alone"


@pytest.mark.release
@shares_original_job
def test_a_complete_but_uncommitted_checkpoint_is_resumed_from(launch: Callable[..., Job], saves: Path) -> None:
    manifest = json.loads(of(saves, 50, "manifest.json").read_text())
    for name in ("manifest.json", "metadata.json", ".metadata", "sidecars.bundle"):
        of(saves, 50, name).unlink()
    of(saves, 50).rename(saves / saving_name(SaveId(50, manifest["epoch"], manifest["round"])))
    job = train(launch, saves)
    job.wait_event("resumed", LONG_S, round=0)
    assert resumed_steps(job) == [50]
    assert_good(job)
    assert job.finish(LONG_S) == 0
    verified_step(saves, 50)


@pytest.mark.release
@shares_original_job
def test_an_explicit_step_wins(launch: Callable[..., Job], saves: Path) -> None:
    job = train(launch, saves, ckpt_step=20)
    job.wait_event("resumed", LONG_S, round=0)
    assert resumed_steps(job) == [20]
    assert_good(job)
    wait_replaced(job, saves, 30)
    assert job.finish(LONG_S) == 0

    other = train(launch, saves, ckpt_step=25)
    assert other.wait_end(LONG_S) == 1
    assert other.rounds() == {}
    reason = other.reason()
    assert "step 25 (ckpt_step)" in reason, reason
    assert "10, 20, 30, 40, 50" in reason or "10-50" in reason, reason


@shares_original_job
@pytest.mark.loses_work("suspect_state")
def test_a_checkpoint_that_crashes_the_trainer_is_quarantined(launch: Callable[..., Job], saves: Path) -> None:
    source = """
    def crash(round, step):
        if step == 50:
            raise ValueError("this state is no good")
    train_and_save(on_restored=crash)
    """
    job = train(launch, saves, dedent(source), num_in_job_restarts=3)
    job.wait_event("resumed", LONG_S, round=3)
    assert resumed_steps(job) == [50, 50, 50, 40]
    assert_good(job)
    assert "step 50" in job.wait_log("struck")["text"]
    wait_replaced(job, saves, 50)
    assert job.finish(LONG_S) == 0


# ---- rounds and jobs ------------------------------------------------------------------------------------------


STOP = {"program": "writer", "event": "os.rename", "parts": ["__1.shard"], "to": True, "victim": "itself"}


@pytest.mark.release
def test_an_abandoned_checkpoint_is_never_committed(launch: Callable[..., Job], tmp_path: Path) -> None:
    """A writer is stopped just before it finishes its shard, and another rank raises. The next round saves the same
    step. When the writer continues, its old shard must not be committed.
    """
    folder = tmp_path / "saves"
    kill = {**STOP, "name": "stop", "after": "", "endpoint": "", "saves": str(folder), "signal": signal.SIGSTOP}
    (tmp_path / "kills.json").write_text(json.dumps([kill]))
    env = {"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_KILLS": str(tmp_path / "kills.json")}
    source = """
    def fault(round, step):
        if round.index == 0 and step == 15:
            wait_flag("published", round)
        if round.index == 0 and round.rank == 0 and step == 25:
            wait_flag("raise", round)
            raise ValueError("once")
    train_and_save(fault, patience_s=10)
    """
    # Beside a framework's directory, the next round abandons the write instead of restoring it from memory.
    knobs = {"save_timeout": 60, "trainer_save_dir": tmp_path / "framework"}
    job = train(launch, folder, "from trainer_kit import wait_flag\n" + dedent(source), env=env, **knobs)
    job.wait_log("checkpoint", "step 10 ", LONG_S)
    job.set_flag("published")  # arms the injection, so the writer stops at step 20
    done = job.folder / "done-stop"
    job.wait_for(done.exists, "a writer to stop", LONG_S)
    job.wait_event("saved", round=0, rank=0, more={"step": 20})
    [stopped] = [pid for pid, name in writers(job) if name == 1]
    job.set_flag("raise")
    again = job.wait_for(lambda: job.events("saved", round=1), "a save in round 1", LONG_S)[0].more["step"]
    assert published(folder) == list(range(INTERVAL, again, INTERVAL)), (
        "round 0 must not have completed this checkpoint"
    )
    os.kill(stopped, signal.SIGCONT)
    wait_next(job, folder)
    wait_committed(job, folder, again + 2 * INTERVAL)
    finished(job, folder)
    assert json.loads(of(folder, again, "manifest.json").read_text())["round"] == 1
    assert_good(job)

    last = train(launch, folder, ckpt_step=again)
    back = last.wait_event("resumed", LONG_S, round=0)
    assert (back.more["made_in"], back.more["wrong"]) == (1, "")
    assert last.finish(LONG_S) == 0


@pytest.mark.release
def test_a_checkpoint_completes_if_its_rank_freezes_during_the_last_shard(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    """The writer reports the shard without its rank, so the next round resumes from this checkpoint."""
    folder = tmp_path / "saves"
    freeze = {**STOP, "parts": ["saving_0000020.", "__1.shard"], "victim": "parent", "signal": signal.SIGSTOP}
    # Wait until the rank has returned from `save`, where the long `checkpointing` section timeout applies.
    kill = {**freeze, "name": "freeze", "after": "", "endpoint": "", "saves": str(folder), "said": "at-1-21"}
    source = 'train_and_save(lambda round, step: set_flag(f"at-{round.rank}-{step}"), patience_s=15)'
    (tmp_path / "kills.json").write_text(json.dumps([kill]))
    env = {"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_KILLS": str(tmp_path / "kills.json")}
    job = train(launch, folder, source, env=env, respawn=True, soft_timeout=3, hard_timeout=4)
    job.wait_event("resumed", LONG_S, round=1)
    assert resumed_steps(job) == [0, 20]
    assert job.finish(LONG_S) == 0


def writers(job: Job) -> list[tuple[int, int]]:
    """Return the pid and rank of each writer of round 0."""
    from ..checkpoint_progress import writer_of

    return [(writer_of(job, rank), rank) for rank in (0, 1)]


@pytest.mark.smoke
def test_killing_the_whole_job_during_a_save_loses_at_most_one_interval(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    """Three successive jobs are killed. Incomplete checkpoints must not accumulate."""
    folder = tmp_path / "saves"
    shared = shared_memory()
    killed = 0
    for _ in range(3):
        job = train(launch, folder, PATIENT, most_recent_k=3)
        job.wait_round(0, "resumed", LONG_S)
        assert_good(job)
        assert resumed_steps(job)[0] >= killed, (resumed_steps(job), killed)
        wait_next(job, folder)
        wait_next(job, folder)
        job.wait_for(lambda: list(folder.glob("saving_*")), "a save that is being written")
        while processes_with(job.mark):  # a process may have just started a child
            kill_all_with(job.mark)
        killed = max(published(folder))
        for process in job.processes():
            process.wait(120)
        assert job.events("saved")[-1].more["step"] <= killed + INTERVAL
        verified(folder)
    last = train(launch, folder, "train_and_save()", most_recent_k=3)
    last.wait_round(0, "resumed", LONG_S)
    assert resumed_steps(last)[0] >= killed
    wait_next(last, folder)
    assert_good(last)
    finished(last, folder)
    of_dead = [name for name in unfinished(folder) if int(name[5:].partition(".")[0]) <= max(published(folder))]
    assert of_dead == [], "incomplete checkpoints of dead jobs remain"
    assert len(published(folder)) == 3
    assert {name for name in shared_memory() - shared if "perdure" in name} == set()

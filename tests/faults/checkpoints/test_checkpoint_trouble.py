"""Full, read-only or stalled disks and stopped writers: training continues and existing checkpoints stay valid."""

import os
import resource
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from textwrap import dedent

import pytest

from ..checkpoint_progress import assert_no_restart, finished, published, wait_next, writer_of
from ..cluster import freeze, pids, stamp, wait_new
from ..harness import KITS, SLOW_HANGS, Job
from ..processes import Usage, command_of, descendants_of, processes_with, state_of
from ..saving_jobs import INTERVAL, LONG_S, resumes, train, verified, wait_committed, wait_reached

AT = 2 * INTERVAL + 5
STANDS = f"""
from saving_kit import stand
def fault(round, step):
    if step == {AT}:
        stand(round, step)
train_and_save(fault)
"""
"""All ranks wait at step AT until released, then save one more checkpoint."""
SLACK = {"soft_timeout": 4, "hard_timeout": 5}
"""Longer than HANGS, because writing and verifying can stall training for a second on a busy machine."""
DISK_MB = 8
ROOM = 1_350_000
"""Bytes to leave on the disk: enough for two checkpoints of 500,000 bytes, and too few for a third."""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a file system of DISK_MB megabytes."""
    if os.geteuid() != 0:
        pytest.skip("needs root, to mount a file system")
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MB}m", "tmpfs", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=True)


def remount(folder: Path, how: str) -> None:
    """Remount with the option `how`. Retry, because this fails while a file is open for writing."""
    end = time.monotonic() + 30
    while subprocess.run(["mount", "-o", f"remount,{how}", folder], capture_output=True).returncode != 0:
        assert time.monotonic() < end, f"{folder} cannot be remounted {how}"
        time.sleep(0.005)


# ---- the disk -------------------------------------------------------------------------------------------------


@pytest.mark.loses_work("failing_storage")
def test_training_continues_on_a_full_or_read_only_disk(disk: Path, launch: Callable[..., Job]) -> None:
    """The log names paths and sizes, and checkpoints are committed again once the disk recovers."""
    (disk / "filler").write_bytes(bytes((DISK_MB << 20) - ROOM))
    job = train(launch, disk, "train_and_save(patience_s=0.2)", most_recent_k=2, save_timeout=20)
    job.wait_for(lambda: len(published(disk)) == 2, "two checkpoints")
    before = stamp(job)
    said = wait_new(job, before, "save_failed", "bytes are to be written")
    assert "ENOSPC" in said, said
    assert f"{disk}/saving_" in said, said
    assert "were free when this began" in said, said
    newest = max(published(disk))
    verified(disk)
    wait_new(job, stamp(job), "save_failed", "ENOSPC")
    assert published(disk)[-1] == newest
    verified(disk)

    (disk / "filler").unlink()
    wait_next(job, disk)
    remount(disk, "ro")
    wait_new(job, before, "save_failed", "EROFS")
    verified(disk)
    remount(disk, "rw")
    wait_next(job, disk)
    assert_no_restart(job)
    finished(job, disk)


@pytest.mark.alone
def test_training_continues_on_a_stalled_file_system(memory: Path, launch: Callable[..., Job]) -> None:
    """One rank's writer and the checkpoint daemon are stopped for longer than save_timeout."""
    folder = memory / "saves"
    job = train(launch, folder, "train_and_save(patience_s=0.2)", save_timeout=2, on_busy="skip")
    wait_next(job, folder)  # on a busy machine the first saves may take longer than save_timeout
    before, stuck = stamp(job), [writer_of(job, 1), *pids(job, "daemon")]
    assert len(stuck) == 2
    for pid in stuck:
        freeze(pid)
    newest = published(folder)
    said = wait_new(job, before, "save_failed", "is stuck and was killed")
    assert str(folder) in said, said
    wait_new(job, before, "save_failed", "both buffers are in use")
    job.wait_for(lambda: job.events("saved", rank=1)[-1].more["step"] > newest[-1] + 5 * INTERVAL, "training to go on")
    assert published(folder) == newest, "nothing can be committed while the daemon is stopped"
    os.kill(stuck[1], signal.SIGCONT)
    wait_next(job, folder)
    assert_no_restart(job)
    finished(job, folder)


@pytest.mark.release
@pytest.mark.cold  # with the real time limits
def test_the_job_ends_despite_a_stopped_checkpoint_daemon(memory: Path, launch: Callable[..., Job]) -> None:
    """The last checkpoint is never committed, and the log names the lost step."""
    folder = memory / "saves"
    job = train(launch, folder, "train_and_save(patience_s=0.2)", save_timeout=1, nproc=1)
    wait_next(job, folder)  # on a busy machine the first saves may take longer than save_timeout
    freeze(*pids(job, "daemon"))
    before = max(published(folder))
    job.wait_for(lambda: job.events("saved")[-1].more["step"] > before, "one more save")
    began = time.monotonic()
    assert job.finish() == 99
    assert time.monotonic() - began < 20
    last = job.events("saved")[-1].more["step"]
    assert job.log("publish_late")[0]["text"].endswith(f" {last}"), job.log("publish_late")
    assert max(published(folder)) == before
    verified(folder)


# ---- the writer -----------------------------------------------------------------------------------------------


def test_the_job_waits_for_a_checkpoint_in_progress_before_it_ends(launch: Callable[..., Job], tmp_path: Path) -> None:
    """The job waits for a slow writer beyond completion_timeout, and commits the step before it ends."""
    folder = tmp_path / "saves"
    job = train(launch, folder, STANDS, completion_timeout=6, save_timeout=60)
    wait_committed(job, folder, 2 * INTERVAL)
    slow = writer_of(job, 1)
    freeze(slow)
    job.set_flag("release")
    returned = job.wait_round(0, "returned")
    job.wait_for(
        lambda: time.monotonic() > max(each.at for each in returned.values()) + 7, "completion_timeout to pass"
    )
    assert published(folder) == [INTERVAL, 2 * INTERVAL]
    os.kill(slow, signal.SIGCONT)
    assert_no_restart(job)
    finished(job, folder)


@pytest.mark.release
def test_a_checkpoint_lost_at_the_end_of_the_job_is_logged(memory: Path, launch: Callable[..., Job]) -> None:
    folder = memory / "saves"
    job = train(launch, folder, STANDS, save_timeout=2)
    over = f"step {2 * INTERVAL} (round 0)"  # on a busy machine it may take longer than save_timeout
    job.wait_for(lambda: [line for line in job.log() if over in line["text"]], f"{over} to be published, or lost")
    freeze(writer_of(job, 1))
    began = time.monotonic()
    assert job.finish() == 99
    assert time.monotonic() - began < 30
    last = 3 * INTERVAL
    assert any(f"step {last} was not durable 2 s after the end" in line["text"] for line in job.log()), job.output()
    assert last not in published(folder)
    assert_no_restart(job)
    verified(folder)


@pytest.mark.release
def test_a_stopped_writer_causes_skipped_checkpoints(launch: Callable[..., Job], tmp_path: Path) -> None:
    """While both staging buffers of a rank are in use, its checkpoints are skipped and logged. Partial ones are
    deleted. Then a rank is killed in the `checkpointing` section, which must not cause a false hang later.
    """
    folder = tmp_path / "saves"
    source = """
    def fault(round, step):
        if round.index == 0 and round.rank == 1 and has_flag("die"):
            with round.section("checkpointing"):
                os.kill(os.getpid(), signal.SIGKILL)
    train_and_save(fault, patience_s=0.1)
    """
    job = train(
        launch,
        folder,
        "import os, signal\nfrom trainer_kit import has_flag\n" + dedent(source),
        on_busy="skip",
        respawn=True,
        **SLACK,
    )
    wait_committed(job, folder, INTERVAL)
    stopped = writer_of(job, 1)
    before = stamp(job)
    freeze(stopped)
    said = wait_new(job, before, "save_failed", "both buffers are in use")
    skipped = int(said.split("step ")[1].split()[0])
    os.kill(stopped, signal.SIGCONT)
    wait_next(job, folder, after=skipped)
    assert skipped not in published(folder)
    assert_no_restart(job)

    job.set_flag("die")
    after = job.wait_round(1, "resumed", LONG_S)
    assert {each.more["wrong"] for each in after.values()} == {""}
    job.wait_for(lambda: time.monotonic() > after[0].at + 5, "longer than a hang would take")
    wait_next(job, folder)
    job.assert_rounds(2)
    finished(job, folder)


def test_waiting_for_a_slow_writer_is_not_a_hang(launch: Callable[..., Job], tmp_path: Path) -> None:
    """Both staging buffers are in use, and training waits for one for longer than the hang timeout."""
    folder = tmp_path / "saves"
    job = train(launch, folder, "train_and_save(patience_s=0.1)", on_busy="wait", save_timeout=60, **SLOW_HANGS)
    wait_committed(job, folder, INTERVAL)
    job.wait_event("saved", rank=1)  # the commit may precede the return of `save`
    stopped = writer_of(job, 1)
    freeze(stopped)
    last = job.wait_for(lambda: time.monotonic() > job.events("saved", rank=1)[-1].at + 8, "training to wait")
    os.kill(stopped, signal.SIGCONT)
    assert last
    wait_next(job, folder)
    assert_no_restart(job)
    assert job.finish(LONG_S) == 0
    verified(folder)


@pytest.mark.release
def test_checkpoints_complete_when_slow_disks_are_out_of_phase(launch: Callable[..., Job], tmp_path: Path) -> None:
    """Each disk can write only every second checkpoint. Without coordination, one rank would write steps 30, 50, 70 and
    the other 40, 60, 80, so no checkpoint would be complete.
    """
    folder = tmp_path / "saves"
    source = """
    def fault(round, step):
        if step % 5 == 0:
            set_flag(f"at-{round.rank}-{step}")
    train_and_save(fault, due=True, step_s=0.03)
    """
    env = {"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_SLOW": "[[15, 20], [25, 20]]"}
    job = train(launch, folder, "from trainer_kit import set_flag\n" + dedent(source), on_busy="skip", env=env)
    job.wait_for(lambda: len([step for step in published(folder) if step > 20]) >= 3, "three saves after step 20")
    lines = [line["text"] for line in job.log("save_failed")]
    assert len(lines) >= 2
    assert all("skipped: both buffers are in use" in line for line in lines), "abandoned checkpoints must not be logged"
    assert_no_restart(job)
    finished(job, folder)


# ---- resources ------------------------------------------------------------------------------------------------


@pytest.mark.release
def test_a_hundred_checkpoints_leak_no_resources(launch: Callable[..., Job], tmp_path: Path) -> None:
    """Descriptors, threads and memory stay flat in every process of the job."""
    folder = tmp_path / "saves"
    job = train(launch, folder, "train_and_save(step_s=0)", most_recent_k=2)
    wait_reached(job, folder, 10 * INTERVAL)
    mine = {pid: command_of(pid) for pid, _ in processes_with(job.mark)}
    before = {pid: Usage(pid) for pid in mine}
    assert len(before) >= 6, mine
    job.wait_for(lambda: max(published(folder), default=0) >= 110 * INTERVAL, "100 more saves", LONG_S)
    after = {pid: Usage(pid) for pid in mine if state_of(pid) not in ("", "Z")}
    for pid, use in after.items():
        reported = (mine[pid], before[pid], use)
        assert use.descriptors <= before[pid].descriptors + 4, reported
        assert use.threads <= before[pid].threads + 2, reported
        assert use.memory_mb <= before[pid].memory_mb + 8, reported
    assert sum("checkpoint_io" in mine[pid] for pid in after) == 3, "the writers and the daemon must be the originals"
    assert_no_restart(job)
    finished(job, folder)


@pytest.mark.release
def test_three_thousand_tensors_fit_a_low_descriptor_limit(launch: Callable[..., Job], tmp_path: Path) -> None:
    folder = tmp_path / "saves"
    source = "import resource\nresource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))\ntrain_and_save(step_s=0)"
    job = train(launch, folder, source, env={"FAULTS_STATE": "3000x16"}, most_recent_k=2, respawn=True)
    for pid in (agent := job.agents["n0"].pid, *descendants_of(agent)):
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (1024, 1024))
    wait_reached(job, folder, 3 * INTERVAL)
    ranks = job.rounds()[0]
    assert all(Usage(each.pid).descriptors < 200 for each in ranks.values())
    job.kill(ranks[1])
    back = job.wait_round(1, "resumed")
    assert [(each.more["wrong"], each.more["step"] >= 2 * INTERVAL) for each in back.values()] == [("", True)] * 2
    assert len(resumes(job)) == 2
    finished(job, folder)

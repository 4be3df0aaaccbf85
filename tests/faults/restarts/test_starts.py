"""Processes that reach the restart barrier late, never, or unfit for another round."""

import errno
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from perdure.protocol.exit_codes import ExitCode
from perdure.worker_runtime.agent import requirements

from ...suites import in_release
from ..harness import KITS, PERDURE, Job

QUICK_BARRIER: dict[str, object] = {"soft_timeout": 3, "hard_timeout": 4, "heartbeat_timeout": 5, "barrier_timeout": 6}


def test_a_process_that_hangs_at_startup_is_killed_and_respawned(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        if os.environ["PERDURE_SLOT"] == "n0/1" and os.environ["PERDURE_GENERATION"] == "1":
            emit("hangs")
            time.sleep(1000)
        run()
        """,
        startup_timeout=6,
    )
    hangs = job.wait_event("hangs")
    assigned = job.wait_round(0)
    assert len(assigned) == 3
    assert hangs.key not in {each.key for each in assigned.values()}
    assert job.finish() == 0
    job.assert_rounds(1)
    assert "startup_timeout" in job.wait_log("kill")["text"]


@pytest.mark.release
def test_a_frozen_hot_spare_is_detected_when_it_is_needed(launch: Callable[..., Job]) -> None:
    """Idle hot spares are not checked for hangs. A frozen one never enters its round, which costs one more restart.

    The spare ignores SIGTERM and dies only after training completes, which must not make the job fail.
    """
    source = """
        emit("started")
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        run()
        """
    job = launch(source, nproc=3, active_world_size=2, termination_grace_time=2, **QUICK_BARRIER)
    before = job.wait_round(0)
    (reserve,) = {each.key for each in job.events("started")} - {each.key for each in before.values()}
    (frozen,) = [each for each in job.events("started") if each.key == reserve]
    job.kill(frozen, signal.SIGSTOP)
    job.kill(before[1])
    after = job.wait_round(2)
    assert job.survivors(before, after, dead={1}) == 1
    assert len(after) == 2
    assert job.finish() == 0
    assert frozen.pid not in {each.pid for each in after.values()}
    assert "barrier_timeout" in job.wait_log("fault", "barrier_timeout")["text"]
    assert job.log("recovered")[-1]["kind"] == "barrier_late"


UNFIT = """
import atexit
def healthy():
    if os.environ["PERDURE_SLOT"] == "n0/1" and os.environ["PERDURE_GENERATION"] == "1":
        atexit.register(time.sleep, LEAVING_S)
        raise RuntimeError("row remapping failed")
@perdure.resilient(health_check=[healthy])
def train(round):
    emit("entered", round)
    if (round.index, round.rank) == (0, 2):
        wait_flag("all", round)
        raise ValueError("boom")
    wait_flag("release", round)
train()
"""


@pytest.mark.parametrize("leaving_s", [0, in_release(1000)])
def test_a_rank_that_fails_its_health_check_leaves_and_is_replaced(launch: Callable[..., Job], leaving_s: int) -> None:
    """If the process does not exit, it is killed after barrier_timeout."""
    source = UNFIT.replace("LEAVING_S", str(leaving_s))
    job = launch(source, **(QUICK_BARRIER if leaving_s else {}))
    before = job.wait_round(0)
    job.set_flag("all")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert len(after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    assert "row remapping failed" in str(job.log("fault"))


def test_a_finalize_hook_that_fails_costs_its_process(launch: Callable[..., Job]) -> None:
    job = launch("""
        def finalize():
            if os.environ["PERDURE_SLOT"] == "n0/0" and os.environ["PERDURE_GENERATION"] == "1":
                raise OSError("a file that was still open")
        @perdure.resilient(finalize=[finalize])
        def train(round):
            emit("entered", round)
            if (round.index, round.rank) == (0, 2):
                wait_flag("all", round)
                raise ValueError("boom")
            wait_flag("release", round)
        train()
        """)
    before = job.wait_round(0)
    job.set_flag("all")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    assert "a file that was still open" in str(job.log("fault"))


def test_the_death_of_a_ranks_child_is_not_a_fault(launch: Callable[..., Job]) -> None:
    """The children are forked like DataLoader workers."""
    job = launch(
        """
        def fault(round, step):
            if step == 3:
                fault.child = os.fork()
                if fault.child == 0:
                    time.sleep(1000)
                emit("forked", round, child=fault.child)
            if step == 6 and round.index == 0:
                os.kill(fault.child, signal.SIGKILL)
                os.waitpid(fault.child, 0)
                emit("reaped", round)
            if step == 20 and round.index == 0 and round.rank == 1:
                wait_flag("all", round)
                raise ValueError("boom")
        run(fault)
        """,
        respawn=False,
    )
    before = job.wait_round(0)
    job.wait_round(0, "reaped")
    job.assert_rounds(1)
    job.set_flag("all")
    after = job.wait_round(1)
    assert job.survivors(before, after) == 3
    job.wait_round(1, "forked")
    assert job.finish() == 0
    job.assert_rounds(2)


WITHOUT = KITS / "injected" / "without_call.py"


@pytest.mark.parametrize("name", ["pidfd_open", in_release("pidfd_send_signal"), in_release("waitid(P_PIDFD)")])
def test_a_job_recovers_on_a_kernel_without_pidfds(launch, name):
    """RHEL 8 lacks `pidfd_open`."""
    job = launch(nproc=2, prefix=[sys.executable, str(WITHOUT), name, str(errno.ENOSYS)])
    before = job.wait_round(0)
    job.kill(before[1])
    assert job.survivors(before, job.wait_round(1), dead=[1]) == 1
    assert job.finish() == 0
    job.assert_rounds(2)


CALLS = [name for name in requirements.NEEDED if not name.startswith("/proc")]


@pytest.mark.parametrize("name", [CALLS[0], *map(in_release, CALLS[1:])])
def test_a_missing_system_call_is_reported_in_one_line_before_anything_runs(tmp_path: Path, name: str) -> None:
    """A seccomp filter blocks the call, as an old kernel or a strict container would."""
    ran = tmp_path / "ran"
    command = [str(PERDURE), "run", "--run-dir", str(tmp_path / "run"), "--", "touch", str(ran)]
    number = (errno.ENOSYS, errno.EPERM)[CALLS.index(name) % 2]
    blocked = [sys.executable, str(WITHOUT), name, str(number), *command]
    done = subprocess.run(blocked, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == ExitCode.USAGE, done.stderr
    assert f"{name} ({errno.errorcode[number]})" in done.stderr
    assert "seccomp profile" in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert not ran.exists()
    assert not (tmp_path / "run").exists()


@pytest.mark.cold
def test_a_job_recovers_without_robust_mutexes_and_with_a_low_soft_limit_of_open_files(
    launch: Callable[..., Job],
) -> None:
    low_limit = ("sh", "-c", 'ulimit -Sn 40; exec "$@"', "sh")
    job = launch(prefix=(*low_limit, sys.executable, str(WITHOUT), "set_robust_list", str(errno.ENOSYS)))
    before = job.wait_round(0)
    job.kill(before[1])
    assert job.survivors(before, job.wait_round(1), dead={1}) == 2
    assert job.finish() == 0


def test_a_low_hard_limit_of_open_files_is_reported(tmp_path: Path) -> None:
    done = subprocess.run(
        ["sh", "-c", 'ulimit -n 60; exec "$@"', "sh", str(PERDURE), "run", "--run-dir", str(tmp_path), "--", "true"],
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == ExitCode.USAGE
    assert "allows 60 open files per process, but --nproc 1 needs 72" in done.stderr

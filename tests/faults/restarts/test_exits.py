"""Ranks that exit by themselves, with various codes, before, in and after the training function."""

from collections.abc import Callable

import pytest

from ...suites import in_release
from ..harness import Job

LEAVING = {"sys.exit(3)": 3, "os._exit(0)": 0, "os._exit(3)": 3, "sys.exit('no more')": 1}
"""Statement -> its exit code."""


@pytest.mark.parametrize("is_orderly", [False, in_release(True)])
def test_exiting_in_the_function_while_others_run_is_a_fault(launch: Callable[..., Job], is_orderly: bool) -> None:
    """Each round uses a different statement. `sys.exit(0)` becomes a fault only after completion_timeout."""
    leaving = {"sys.exit(0)": 0} if is_orderly else LEAVING
    job = launch(
        f"""
        LEAVING = {list(leaving)}
        def fault(round, step):
            if round.index < len(LEAVING) and (round.rank, step) == (round.index % 3, 5):
                wait_flag(f"leave-{{round.index}}", round)
                exec(LEAVING[round.index])
        run(fault)
        """,
        completion_timeout=20,
    )
    for index in range(len(leaving)):
        before = job.wait_round(index)
        job.set_flag(f"leave-{index}")
        assert job.survivors(before, job.wait_round(index + 1), dead={index % 3}) == 2
    assert job.finish() == 0
    job.assert_rounds(len(leaving) + 1)
    recoveries = job.log("recovered")
    assert [(each["rank"], each["kind"]) for each in recoveries] == [(n % 3, "exit") for n in range(len(leaving))]
    assert all(f"code {code}" in each["text"] for code, each in zip(leaving.values(), recoveries, strict=True))


@pytest.mark.release
def test_a_policy_exit_code_ends_the_job_with_that_code(launch: Callable[..., Job]) -> None:
    code = 16
    job = launch(
        f"""
        def fault(round, step):
            if (round.rank, step) == (1, 5):
                sys.exit({code})
        run(fault)
        """,
        respawn=False,
    )
    assert job.wait_end() == code
    job.assert_rounds(1)
    assert f"code {code}" in job.reason()


def test_a_policy_exit_code_counts_even_if_a_hot_spare_takes_over_first(launch: Callable[..., Job]) -> None:
    """`os._exit` sends no exit notice, so the death is detected before the exit code is known."""
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                os._exit(17)
        run(fault)
        """,
        nproc=3,
        active_world_size=2,
    )
    assert job.wait_end() == 17
    assert "code 17" in job.reason()


def test_a_rank_that_exits_before_it_checks_in_is_named(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        if os.environ["PERDURE_SLOT"] == "n0/1":
            print("the licence server is away", file=sys.stderr)
            sys.exit(3)
        run()
        """,
        respawn=False,
    )
    assert job.wait_end() == 3
    assert job.rounds() == {}
    text = job.reason()
    assert "n0/1" in text
    assert "code 3" in text
    assert "the licence server is away" in text


@pytest.mark.release
def test_a_rank_that_hangs_at_exit_before_it_checks_in_is_reported_and_killed(launch: Callable[..., Job]) -> None:
    """This happens long before `startup_timeout`. The exit code of the rank's child is not taken for the rank's."""
    job = launch(
        """
        import subprocess, threading

        @perdure.resilient
        def train(round):
            run()

        if os.environ["PERDURE_SLOT"] == "n0/1":
            child = "import perdure; perdure.resilient(lambda round: 0); raise SystemExit(7)"
            subprocess.run([sys.executable, "-c", child], close_fds=False)
            threading.Thread(target=time.sleep, args=(1000,), name="uploads").start()
            sys.exit(3)
        train()
        """,
        nproc=2,
        exit_timeout=2,
        startup_timeout=600,
        forming_timeout=600,
    )
    assert job.wait_end(120) == 3
    assert "n0/1: exited with code 3" in job.reason()
    assert "threads: uploads" in job.log("kill")[0]["text"]


def test_a_rank_that_is_killed_before_it_checks_in_is_started_again(launch: Callable[..., Job]) -> None:
    job = launch("""
        if os.environ["PERDURE_SLOT"] == "n0/1" and os.environ["PERDURE_GENERATION"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        run()
        """)
    assigned = job.wait_round(0)
    assert len(assigned) == 3
    assert job.finish() == 0
    job.assert_rounds(1)
    assert "SIGKILL" in job.wait_log("slot_gone")["text"]


@pytest.mark.release
def test_a_slot_whose_processes_never_check_in_stays_empty(launch: Callable[..., Job]) -> None:
    """The other ranks start without it, because they satisfy min_world_size."""
    source = """
        if os.environ["PERDURE_SLOT"] == "n0/1":
            os.kill(os.getpid(), signal.SIGKILL)
        run()
        """
    job = launch(source, min_world_size=2)
    assigned = job.wait_round(0)
    assert len(assigned) == 2
    assert job.finish() == 0
    assert "n0/1 stays empty" in job.wait_log("slot_empty")["text"]


@pytest.mark.release
def test_an_exit_code_after_the_function_becomes_the_jobs_code(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        run()
        if os.environ["PERDURE_SLOT"] == "n0/2":
            sys.exit(5)
        """,
        respawn=False,
    )
    job.wait_round(0)
    assert job.finish() == 5
    assert "code 5" in job.reason()


def test_a_death_after_the_function_fails_the_job_without_a_restart(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        run()
        if os.environ["PERDURE_SLOT"] == "n0/2":
            os.kill(os.getpid(), signal.SIGKILL)
        """,
        respawn=False,
    )
    job.wait_round(0)
    assert job.finish() == 128 + 9
    job.assert_rounds(1)
    assert len(job.events("left")) == 3


@pytest.mark.release
def test_a_script_that_never_calls_a_resilient_function_exits_normally(launch: Callable[..., Job]) -> None:
    job = launch("emit('left')", nproc=2, respawn=False)
    assert job.wait_end() == 0
    assert len(job.events("left")) == 2


@pytest.mark.release
def test_a_rank_that_hangs_while_exiting_is_killed(launch: Callable[..., Job]) -> None:
    """The rank hangs in an atexit handler, as some libraries do."""
    job = launch(
        """
        import atexit
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                atexit.register(time.sleep, 1000)
                sys.exit(3)
        run(fault)
        """,
        soft_timeout=2.5,
        hard_timeout=4.5,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"]) == (1, "exit")


HANGING_EXITS = """
import atexit, multiprocessing, threading
def stuck():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    emit("stuck")
    time.sleep(1000)
run()
match os.environ["PERDURE_SLOT"]:
    case "n0/0":
        atexit.register(time.sleep, 1000)
    case "n0/1":
        threading.Thread(target=time.sleep, args=(1000,), name="uploader").start()
    case "n0/2":
        multiprocessing.get_context("fork").Process(target=stuck).start()
    case "n0/3":
        atexit.register(time.sleep, 1000)
        raise RuntimeError("after the function")
    case "n0/4":
        atexit.register(time.sleep, 1000)
        try:
            sys.exit(3)
        except SystemExit:
            exit(7)
"""


def test_an_interpreter_that_does_not_exit_is_killed_and_the_job_keeps_its_code(launch: Callable[..., Job]) -> None:
    """An atexit handler, a thread and a child that ignores SIGTERM are each logged, and none keeps the job alive."""
    job = launch(HANGING_EXITS, exit_timeout=8)
    job.wait_round(0)
    assert job.finish() == 0
    assert job.reason() == "completed"
    said = {str(line["slot"]): line["text"] for line in job.log("lingers")}
    assert "still exiting after" in said["n0/0"]
    assert "uploader " in said["n0/1"]
    assert f"children: {job.events('stuck')[0].pid}" in said["n0/2"]
    assert all("exit_timeout" in text for text in said.values())
    killed = {str(line["slot"]) for line in job.log("kill") if "no exit within 8 s (exit_timeout)" in line["text"]}
    assert killed == {"n0/0", "n0/1", "n0/2"}


def test_an_error_after_the_function_counts_even_if_the_exit_hangs(launch: Callable[..., Job]) -> None:
    job = launch(HANGING_EXITS, nproc=4, exit_timeout=2, respawn=False)
    job.wait_round(0)
    assert job.finish() == 1
    assert "exited with code 1 afterwards" in job.reason()


def test_an_exit_code_after_the_function_counts_even_if_the_exit_hangs(launch: Callable[..., Job]) -> None:
    job = launch(HANGING_EXITS.replace("n0/4", "n0/0", 1).replace("n0/0", "none", 1), nproc=1, exit_timeout=2)
    job.wait_round(0)
    assert job.finish() == 7
    assert "exited with code 7 afterwards" in job.reason()

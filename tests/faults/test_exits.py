"""Ranks that leave by themselves: with every code, in the function and before they ever reached it."""

from collections.abc import Callable

import pytest

from .harness import Job

LEAVING = {"sys.exit(0)": 0, "sys.exit(3)": 3, "os._exit(0)": 0, "os._exit(3)": 3, "sys.exit('no more')": 1}
"""With the codes that come of it."""


def test_leaving_the_function_while_others_run_is_a_fault(launch: Callable[..., Job]) -> None:
    """In each way, in a round of its own."""
    job = launch(f"""
        LEAVING = {list(LEAVING)}
        def fault(round, step):
            if round.index < len(LEAVING) and (round.rank, step) == (round.index % 3, 5):
                wait_said(f"leave-{{round.index}}", round)
                exec(LEAVING[round.index])
        run(fault)
        """)
    for index in range(len(LEAVING)):
        before = job.wait_round(index)
        job.say(f"leave-{index}")
        assert job.survivors(before, job.wait_round(index + 1), dead={index % 3}) == 2
    assert job.finish() == 0
    job.assert_rounds(len(LEAVING) + 1)
    stories = job.log("recovered")
    assert [(each["rank"], each["kind"]) for each in stories] == [(n % 3, "exit") for n in range(len(LEAVING))]
    assert all(f"code {code}" in each["text"] for code, each in zip(LEAVING.values(), stories, strict=True))


@pytest.mark.parametrize("code", [16, 17, 75])
def test_codes_of_policy_end_the_job_and_are_its_own(launch: Callable[..., Job], code: int) -> None:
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


def test_a_code_of_policy_counts_though_a_reserve_takes_over_at_once(launch: Callable[..., Job]) -> None:
    """It says no last words, so that its death is known before its code."""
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


def test_a_rank_that_hangs_while_it_exits_before_it_checks_in_is_named_and_ended(launch: Callable[..., Job]) -> None:
    """Long before `startup_timeout`, and what it starts with its environment does not speak for it."""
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
    seats = job.wait_round(0)
    assert len(seats) == 3
    assert job.finish() == 0
    job.assert_rounds(1)
    assert "SIGKILL" in job.wait_log("slot_gone")["text"]


def test_a_slot_whose_processes_never_check_in_stays_empty(launch: Callable[..., Job]) -> None:
    """The other ranks start without it: they are enough for min_world_size."""
    job = launch("""
        if os.environ["PERDURE_SLOT"] == "n0/1":
            os.kill(os.getpid(), signal.SIGKILL)
        run()
        """)
    seats = job.wait_round(0)
    assert len(seats) == 2
    assert job.finish() == 0
    assert "n0/1 stays empty" in job.wait_log("slot_empty")["text"]


def test_exit_codes_after_the_function_are_the_job_s(launch: Callable[..., Job]) -> None:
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


def test_a_death_after_the_function_is_no_fault_and_no_success(launch: Callable[..., Job]) -> None:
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


def test_scripts_that_never_call_a_resilient_function_end_as_they_end(launch: Callable[..., Job]) -> None:
    job = launch("tell('left')", nproc=2, respawn=False)
    assert job.wait_end() == 0
    assert len(job.events("left")) == 2


def test_a_rank_that_leaves_and_never_gets_out_is_killed(launch: Callable[..., Job]) -> None:
    """It hangs in its exit handlers, as libraries like to do."""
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
    story = job.wait_log("recovered")
    assert (story["rank"], story["kind"]) == (1, "exit")


HANGING_EXITS = """
import atexit, multiprocessing, threading
def stuck():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    tell("stuck")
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
    """A handler, a thread, a child that ignores SIGTERM: each is named, and none keeps a completed job alive."""
    job = launch(HANGING_EXITS, exit_timeout=3)
    job.wait_round(0)
    assert job.finish() == 0
    assert job.reason() == "completed"
    said = {str(line["slot"]): line["text"] for line in job.log("lingers")}
    assert "still exiting after" in said["n0/0"]
    assert "uploader " in said["n0/1"]
    assert f"children: {job.events('stuck')[0].pid}" in said["n0/2"]
    assert all("exit_timeout" in text for text in said.values())
    killed = {str(line["slot"]) for line in job.log("kill") if "no exit within 3 s (exit_timeout)" in line["text"]}
    assert killed == {"n0/0", "n0/1", "n0/2"}


def test_an_error_after_the_function_counts_though_the_exit_hangs(launch: Callable[..., Job]) -> None:
    job = launch(HANGING_EXITS, nproc=4, exit_timeout=2, respawn=False)
    job.wait_round(0)
    assert job.finish() == 1
    assert "exited with code 1 afterwards" in job.reason()


def test_a_code_that_was_asked_for_after_the_function_counts_though_the_exit_hangs(launch: Callable[..., Job]) -> None:
    job = launch(HANGING_EXITS.replace("n0/4", "n0/0", 1).replace("n0/0", "none", 1), nproc=1, exit_timeout=2)
    job.wait_round(0)
    assert job.finish() == 7
    assert "exited with code 7 afterwards" in job.reason()

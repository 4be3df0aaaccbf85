"""Ranks that die abruptly, with and without a replacement."""

import os
import secrets
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.processes.oom import count_file

from ..cluster import freeze, reserves
from ..harness import Assignments, Event, Job
from ..processes import lives


def started(job: Job, slot: str, generation: int = 1) -> Event:
    """Wait until a process starts in `slot`. The script must begin with STARTED."""
    return job.wait_event("started", slot=slot, more={"generation": generation})


STARTED = 'emit("started", generation=int(os.environ["PERDURE_GENERATION"]))\n'


def spare_slot(assigned: Assignments, nproc: int) -> str:
    (slot,) = {f"n0/{index}" for index in range(nproc)} - {each.slot for each in assigned.values()}
    return slot


@pytest.mark.smoke
def test_a_hot_spare_replaces_a_killed_rank(launch: Callable[..., Job]) -> None:
    """Each rank is killed in turn. The process respawned in its slot becomes the next hot spare."""
    # A respawned process that is ready before the survivors would get its own rank back.
    late = 'if os.environ["PERDURE_GENERATION"] != "1":\n    wait_flag("replaced-" + os.environ["PERDURE_SLOT"][-1])\n'
    job = launch(late + "run()", nproc=4, active_world_size=3)
    taken: list[str] = []
    for rank in range(3):
        before = job.wait_round(rank)
        reserve = spare_slot(before, 4)
        wait_spare(job, reserve)
        job.kill(before[rank])
        after = job.wait_round(rank + 1)
        assert job.survivors(before, after, dead={rank}) == 2
        assert after[rank].slot == reserve
        job.set_flag(f"replaced-{before[rank].slot[-1]}")
        taken.append(f"{reserve} takes rank {rank}")
    assert job.finish() == 0
    job.assert_rounds(4)
    recoveries = job.log("recovered")
    assert [(each["rank"], each["kind"], each["world_size"]) for each in recoveries] == [
        (n, "signal", 3) for n in range(3)
    ]
    assert all(text in each["text"] for text, each in zip(taken, recoveries, strict=True))


def wait_spare(job: Job, slot: str) -> None:
    job.wait_for(lambda: reserves(job) == {slot}, f"a process of {slot} at the barrier")


@pytest.mark.smoke
def test_without_a_hot_spare_the_rank_is_respawned(launch: Callable[..., Job]) -> None:
    """The first rank is killed, then the last."""
    job = launch(nproc=3)
    for index, rank in enumerate((0, 2)):
        before = job.wait_round(index)
        job.kill(before[rank])
        after = job.wait_round(index + 1)
        assert job.survivors(before, after, dead={rank}) == 2
        assert len(after) == 3
        assert after[rank].slot == before[rank].slot
    assert job.finish() == 0
    job.assert_rounds(3)


@pytest.mark.release
def test_without_respawn_the_world_shrinks(launch: Callable[..., Job]) -> None:
    """The first rank is killed, then the last."""
    job = launch(nproc=4, respawn=False, min_world_size=1)
    for index, rank in enumerate((0, 2)):
        before = job.wait_round(index)
        job.kill(before[rank])
        after = job.wait_round(index + 1)
        assert job.survivors(before, after, dead={rank}) == len(before) - 1
        assert sorted(after) == list(range(3 - index))
    assert job.finish() == 0
    job.assert_rounds(3)


def test_a_killed_hot_spare_is_replaced_without_a_restart(launch: Callable[..., Job]) -> None:
    job = launch(STARTED + "run()", nproc=3, active_world_size=2)
    before = job.wait_round(0)
    slot = spare_slot(before, 3)
    job.kill(started(job, slot))
    started(job, slot, generation=2)
    job.wait_log("slot_gone", "SIGKILL")
    job.assert_rounds(1)
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 1
    assert job.finish() == 0
    job.assert_rounds(2)


def test_without_hot_spares_left_the_world_shrinks_and_then_the_job_ends(launch: Callable[..., Job]) -> None:
    job = launch(nproc=4, active_world_size=3, min_world_size=2, respawn=False)
    worlds: list[int] = []
    for index in range(3):
        before = job.wait_round(index)
        worlds.append(len(before))
        job.kill(before[0])
        if index < 2:
            after = job.wait_round(index + 1)
            assert job.survivors(before, after, dead={0}) == len(before) - 1
    assert worlds == [3, 3, 2]
    assert job.wait_end() == 91
    job.assert_rounds(3)
    assert "min_world_size" in job.reason()


@pytest.mark.release
def test_two_ranks_killed_at_once_cause_one_restart(launch: Callable[..., Job]) -> None:
    job = launch(nproc=4)
    before = job.wait_round(0)
    freeze(before[3].pid)  # otherwise it may enter the next round before it is killed
    for rank in (1, 3):
        job.kill(before[rank])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1, 3}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    assert job.wait_log("recovered")["faults"] == 2


def test_the_job_continues_after_all_ranks_are_killed(launch: Callable[..., Job]) -> None:
    job = launch(nproc=3)
    before = job.wait_round(0)
    for each in before.values():
        freeze(each.pid)  # otherwise it may enter the next round before it is killed
    for each in before.values():
        os.kill(each.pid, signal.SIGKILL)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=set(before)) == 0
    assert len(after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    assert job.wait_log("recovered")["faults"] == 3


def test_the_fault_report_includes_the_stderr_tail(launch: Callable[..., Job]) -> None:
    job = launch("""
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                os.write(2, b"cuda says: unspecified launch failure 0xBEEF\\n")
                os.kill(os.getpid(), signal.SIGABRT)
        run(fault)
        """)
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0
    fault = job.wait_log("fault", "SIGABRT")
    assert (fault["rank"], fault["kind"]) == (1, "signal")
    assert "launch failure 0xBEEF" in fault["detail"]
    assert "launch failure 0xBEEF" in job.output()


@pytest.fixture
def small_group() -> Iterator[Path]:
    """Yield a 700 MB memory cgroup: enough for a job with its controller and fork server, but not for a leak."""
    file = count_file(1)
    if file is None:
        pytest.skip("this machine shows no OOM counts")
    folder = Path(file).parent / f"perdure-test-{secrets.token_hex(4)}"
    try:
        folder.mkdir()
        limit = "memory.limit_in_bytes" if Path(file).name == "memory.oom_control" else "memory.max"
        (folder / limit).write_text(str(700 << 20))
    except OSError as error:
        pytest.skip(f"no memory cgroup can be made here: {error}")
    yield folder
    folder.rmdir()


@pytest.mark.release
def test_an_oom_kill_is_distinguished_from_sigkill(launch: Callable[..., Job], small_group: Path) -> None:
    join = f'echo $$ > {small_group}/cgroup.procs && exec "$@"'
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                eaten = []
                while True:
                    round.ping(step)
                    eaten.append(bytearray(b"x") * (8 << 20))
        run(fault)
        """,
        prefix=["/bin/sh", "-c", join, "sh"],
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    job.kill(after[2])
    last = job.wait_round(2)
    assert job.survivors(after, last, dead={2}) == 2
    assert job.finish() == 0
    first, second = job.log("recovered")
    assert (first["rank"], first["kind"]) == (1, "oom")
    assert (second["rank"], second["kind"]) == (2, "signal"), "a later plain SIGKILL is not an OOM kill"


def test_the_descendants_of_a_killed_rank_are_killed(launch: Callable[..., Job]) -> None:
    """One child is in the rank's session. The other has daemonised into its own."""
    job = launch("""
        import subprocess
        from pathlib import Path
        CHILD = Path(__file__).with_name("child.py")
        CHILD.write_text("import sys, time, trainer_kit; trainer_kit.emit(sys.argv[1]); time.sleep(1000)")
        def enter(round):
            if (round.index, round.rank) == (0, 1):
                subprocess.Popen([sys.executable, str(CHILD), "child"])
                subprocess.Popen(["setsid", "--fork", sys.executable, str(CHILD), "daemon"])
        run(enter=enter)
        """)
    before = job.wait_round(0)
    keys = [job.wait_event(name).key for name in ("child", "daemon")]
    assert all(map(lives, keys))
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    job.wait_for(lambda: not any(map(lives, keys)), "the end of what rank 1 had started")
    assert job.finish() == 0


@pytest.mark.release
def test_the_fatal_signal_is_logged(launch: Callable[..., Job]) -> None:
    job = launch(nproc=2)
    before = job.wait_round(0)
    job.kill(before[0], signal.SIGSEGV)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 1
    assert job.finish() == 0
    assert "SIGSEGV" in job.wait_log("recovered")["text"]


def test_a_death_is_not_reported_with_the_traceback_of_an_earlier_round(launch: Callable[..., Job]) -> None:
    source = """
@perdure.resilient
def train(round):
    round.ping(round.index + 1)
    print(f"output of round {round.index}", file=sys.stderr, flush=True)
    if round.index == 0:
        raise ValueError("an earlier fault")
    if round.index == 1:
        os.kill(os.getpid(), signal.SIGKILL)

train()
"""
    job = launch(source, nproc=1, torch=False)
    assert job.wait_end() == 0
    [death] = [line for line in job.log("fault") if line["kind"] == "signal" and line["level"] == "error"]
    assert death["detail"] == "output of round 1"

"""Whole jobs: many rounds, several functions, several jobs on one host, and the exit of unused hot spares."""

import time
from collections.abc import Callable

import pytest

from ...suites import in_release
from ..harness import Job
from ..processes import Usage, descendants_of

MANY = """
import gc
def fault(round, step):
    if step == 3 and round.index in (5, ROUNDS):
        gc.collect()
        emit("here", round)
        wait_flag(f"measured-{round.index}", round)
    if step == 4 and round.index < ROUNDS and round.rank == round.index % round.world_size:
        FAULT
"""


def measure(job: Job, index: int, processes: int) -> dict[str, Usage]:
    """Return each process's resource usage in round `index`, once the agent has `processes` descendants."""
    assigned = job.wait_round(index, "here", deadline_s=60)
    agent = job.agents["n0"].pid
    pids = {f"rank {rank}": each.pid for rank, each in assigned.items()} | {"agent": agent}
    pids["controller"] = job.controller_pid()

    def settled() -> dict[str, Usage] | None:
        """Return the usage once descriptor counts are stable, because a new process may still be opening files."""
        looks: list[dict[str, Usage]] = []
        for _ in range(5):
            if len(descendants_of(agent)) != processes:
                return None
            looks.append({name: Usage(pid) for name, pid in pids.items()})
            time.sleep(0.05)
        same = len({tuple(each.descriptors for each in look.values()) for look in looks}) == 1
        return looks[-1] if same else None

    found = job.wait_for(settled, f"{processes} processes below the agent that open and close nothing")
    job.set_flag(f"measured-{index}")
    return found


MALLOC_RELEASES = {"MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
"""Makes malloc return large blocks to the system. By default, it keeps several MB after the first free."""


def assert_flat(before: dict[str, Usage], after: dict[str, Usage], grown_mb: float) -> None:
    for name, was in before.items():
        now = after[name]
        reported = f"{name}: {was} -> {now}"
        assert now.descriptors <= was.descriptors + 2, reported
        assert now.threads <= was.threads + 2, reported
        assert now.memory_mb <= was.memory_mb + grown_mb, reported


@pytest.mark.cold
@pytest.mark.parametrize("gloo", [False, in_release(True)], ids=["plain", "gloo"])
def test_fifty_rounds_leak_nothing_in_ranks_agent_and_controller(launch: Callable[..., Job], gloo: bool) -> None:
    lost = 'ballast = bytearray(b"x") * (8 << 20); raise ValueError("boom")'  # frames must release their locals
    source = MANY.replace("FAULT", lost) + f"run(fault, gloo={gloo})\n"
    job = launch(source.replace("ROUNDS", "50"), nproc=2, respawn=False, env=MALLOC_RELEASES)
    before = job.wait_round(0)
    processes = 5  # two ranks, controller, guard, fork server
    early, late = measure(job, 5, processes), measure(job, 50, processes)
    assert job.survivors(before, job.wait_round(50)) == 2
    assert job.finish() == 0
    job.assert_rounds(51)
    assert_flat(early, late, grown_mb=8)
    assert job.log("recovered")[-1]["faults"] == 50


@pytest.mark.release
@pytest.mark.cold
def test_twenty_deaths_leak_nothing_in_agent_and_controller(launch: Callable[..., Job]) -> None:
    source = MANY.replace("FAULT", "os.kill(os.getpid(), signal.SIGKILL)") + "run(fault)\n"
    job = launch(source.replace("ROUNDS", "20"), nproc=3, active_world_size=2)
    processes = 6  # three ranks, controller, guard, fork server
    early, late = measure(job, 5, processes), measure(job, 20, processes)
    assert job.finish() == 0
    job.assert_rounds(21)
    assert_flat(*({name: each[name] for name in ("agent", "controller")} for each in (early, late)), grown_mb=8)


def test_two_resilient_functions_in_one_script(launch: Callable[..., Job]) -> None:
    """Each function has a fault, and round numbers continue. A process started during the second skips the first."""
    job = launch(
        """
        def first(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                raise ValueError("in the first")
        def second(round, step):
            if (round.index, round.rank, step) == (2, 0, 5):
                os.kill(os.getpid(), signal.SIGKILL)
        @perdure.resilient
        def train(round, name, fault):
            emit("entered", round)
            meet(round)
            for step in range(1, 100_000):
                round.ping(round.index * 100_000 + step)
                fault(round, step)
                time.sleep(0.004)
                if has_flag(name):
                    return name
        for name, fault in (("first", first), ("second", second)):
            emit("result", value=str(train(name, fault)))
        """,
    )
    start, again = job.wait_round(0), job.wait_round(1)
    assert job.survivors(start, again) == 3
    job.set_flag("first")
    second = job.wait_round(2)
    third = job.wait_round(3)
    assert job.survivors(second, third, dead={0}) == 2
    job.set_flag("second")
    assert job.wait_end() == 0
    job.assert_rounds(4)
    values = [each.more["value"] for each in job.events("result")]
    assert sorted(values) == ["None"] + ["first"] * 3 + ["second"] * 3


@pytest.mark.release
@pytest.mark.cold
def test_an_unused_hot_spare_exits_with_0(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        import atexit
        emit("started")
        atexit.register(emit, "bye")
        run()
        """,
        nproc=4,
        active_world_size=2,
        respawn=False,
    )
    job.wait_round(0)
    assert job.finish() == 0
    job.assert_rounds(1)
    assert len(job.events("left")) == len(job.events("bye")) == 4
    assert job.log("slot_gone") == []
    assert job.log("kill") == []


def test_two_jobs_on_one_host_do_not_see_each_other(launch: Callable[..., Job]) -> None:
    source = """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                wait_flag("both", round)
                raise ValueError("boom")
        run(fault)
        """
    one, other = launch(source, nproc=2), launch(source, nproc=2)
    before = [job.wait_round(0) for job in (one, other)]
    one.set_flag("both")
    assert one.survivors(before[0], one.wait_round(1)) == 2
    one.kill(one.wait_round(1)[0])
    assert one.survivors(one.wait_round(1), one.wait_round(2), dead={0}) == 1
    other.assert_rounds(1)
    other.set_flag("both")
    assert other.survivors(before[1], other.wait_round(1)) == 2
    assert one.finish() == 0
    other.assert_rounds(2)
    assert other.finish() == 0


def test_a_job_can_run_again_in_the_same_run_directory(launch: Callable[..., Job]) -> None:
    job = launch(nproc=2, respawn=False)
    job.wait_round(0)
    assert job.finish() == 0
    job.start()
    assert job.wait_end() == 0
    assert len(job.events("entered", round=0)) == 4

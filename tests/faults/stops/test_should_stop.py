"""On a stop request, all ranks leave after the same step, whatever they are doing at the time."""

import random
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from ...suites import in_release
from ...tree import ROOT
from ..cluster import insist, kill_controller, replace_controller
from ..harness import Job
from ..processes import lives

EXAMPLE = ROOT / "examples" / "train_gpt.py"

STEPS = """
from trainer_kit import step_together

@perdure.resilient
def train(round):
    emit("entered", round)
    step = 0
    while not round.should_stop(step):
        step += 1
        step_together(round, step)
        round.ping(step)
        if step == 5:
            emit("steps", round)
        %s
    with round.atomic():
        emit("returned", round, step=step)

train()
emit("left")
"""


def stepping(launch: Callable[..., Job], more: str = "pass", head: str = "", **options: object) -> Job:
    job = launch(head + STEPS % more, **{"preempt_time": 60, **options})
    job.wait_round(0, "steps")
    job.wait_log("running")  # a stop while ranks are still entering has no common step
    return job


def assert_left_together(job: Job, size: int, code: int) -> None:
    before = job.rounds()[0]
    assert job.wait_end() == code
    returned = job.events("returned")
    steps = {each.more["step"] for each in returned}
    assert len(returned) == size, f"only {[each.rank for each in returned]} of {size} ranks returned"
    assert len(steps) == 1, f"ranks left after the steps {steps}"
    assert len(job.events("left")) == size
    assert {each.key for each in returned} == {each.key for each in before.values()}
    assert not any(lives(each.key) for each in returned)
    assert job.log("kill") == []
    assert job.log("killed") == []
    assert job.log("fault") == []
    job.assert_rounds(1)


RANDOM = random.Random(20261130)
STOP_STEPS = sorted(RANDOM.randint(6, 900) for _ in range(6))


@pytest.mark.parametrize("after", [*STOP_STEPS[:2], *map(in_release, STOP_STEPS[2:])])
def test_all_ranks_leave_after_the_same_step(launch: Callable[..., Job], after: int) -> None:
    """The agent gets SIGTERM when rank 1 reaches step `after`. The ranks run a few hundred steps per second."""
    job = stepping(launch, f"if step == {after} and round.rank == 1: emit('now', round)")
    job.wait_event("now")
    job.signal_agent(signal.SIGTERM)
    assert_left_together(job, 3, 143)
    assert "SIGTERM to agent n0" in job.reason()


def test_ctrl_c_to_the_controller_of_two_agents(launch: Callable[..., Job]) -> None:
    job = stepping(launch, nodes=("n0", "n1"), nproc=2)
    assert job.controller is not None
    job.controller.send_signal(signal.SIGINT)
    assert_left_together(job, 4, 130)


def test_sigterm_to_every_agent_is_one_stop_request(launch: Callable[..., Job]) -> None:
    """Schedulers signal all agents, which must not count as a second request."""
    job = stepping(launch, nodes=("n0", "n1"), nproc=2)
    for agent in job.agents.values():
        agent.send_signal(signal.SIGTERM)
    assert_left_together(job, 4, 143)


def test_sigterm_to_every_process_is_one_stop_request(launch: Callable[..., Job]) -> None:
    """`scancel` signals all processes. Ranks that ignore SIGTERM still stop together."""
    job = stepping(launch, nodes=("n0", "n1"), nproc=2, head="signal.signal(signal.SIGTERM, signal.SIG_IGN)")
    job.signal_all(signal.SIGTERM)
    assert_left_together(job, 4, 143)


def test_a_slow_rank_is_waited_for(launch: Callable[..., Job]) -> None:
    """One rank is in a long step, and the others wait for it in a collective."""
    slow = "if round.rank == 2 and step == 20: emit('slow', round); wait_flag('faster', round)"
    job = stepping(launch, slow, preempt_time=80)
    job.wait_event("slow")
    job.wait_for(lambda: (job.folder / "steps-0").read_bytes().count(21) == 2, "the others to be in step 21")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    assert job.events("returned") == []
    job.set_flag("faster")
    assert_left_together(job, 3, 143)
    assert {each.more["step"] for each in job.events("returned")} == {21}


def test_a_rank_that_misses_preempt_time_is_terminated(launch: Callable[..., Job]) -> None:
    slow = "if round.rank == 2 and step == 20: emit('slow', round); wait_flag('never', round)"
    job = stepping(launch, slow, preempt_time=1)
    job.wait_event("slow")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_late", "rank")
    assert job.wait_end(60) == 143
    assert job.events("returned") == []


def test_a_second_signal_ends_the_job_at_once(launch: Callable[..., Job]) -> None:
    slow = "if round.rank == 2 and step == 20: emit('slow', round); wait_flag('never', round)"
    job = stepping(launch, slow, preempt_time=80)
    job.wait_event("slow")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    insist(job, signal.SIGTERM)
    assert job.wait_end(60) == 143


def test_a_death_during_the_stop_ends_the_job_at_once(launch: Callable[..., Job]) -> None:
    slow = "if round.rank == 2 and step == 20: emit('slow', round); wait_flag('never', round)"
    job = stepping(launch, slow, preempt_time=80)
    before = job.rounds()[0]
    job.wait_event("slow")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    job.kill(before[2])
    assert job.wait_end(60) == 143
    job.assert_rounds(1)


def test_a_new_controller_completes_a_stop_in_progress(launch: Callable[..., Job]) -> None:
    slow = "if round.rank == 2 and step == 20: emit('slow', round); wait_flag('faster', round)"
    job = stepping(launch, slow, nodes=("n0", "n1"), nproc=2, preempt_time=80)
    job.wait_event("slow")
    job.signal_agent(signal.SIGTERM, "n1")
    job.wait_log("stopping")
    kill_controller(job)
    replace_controller(job)
    job.set_flag("faster")
    assert_left_together(job, 4, 143)


@pytest.mark.release
def test_the_example_saves_a_checkpoint_when_it_leaves(launch: Callable[..., Job], tmp_path: Path) -> None:
    source = f"""
        import runpy
        sys.argv = ["train_gpt.py", "--steps=100000"]
        runpy.run_path({str(EXAMPLE)!r}, run_name="__main__")
        """
    job = launch(source, nproc=2, preempt_time=60, save=tmp_path / "saves", save_interval=10)
    job.wait_log("checkpoint", "step 10 ")
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 143
    assert "final step=" not in job.output(), "the code after the loop must not run"
    step = job.log("stop_step")[0]["step"]
    assert (tmp_path / "saves" / f"iter_{step:07d}" / ".metadata").exists()
    assert job.log("kill") == []

"""Real jobs on slow or full storage. The policies' variants are tested with the core's harness."""

SLOW_RESTORE = """
import os, time, torch

def slowly(*arguments, read=os.preadv):
    time.sleep(0.8)
    return read(*arguments)

@perdure.resilient
def train(round):
    state = {"weight": torch.zeros(3 << 20)}
    with round.pause(max=120):
        checkpointer = round.checkpointer
        if round.index == 0:
            checkpointer.save(1, state).wait(100)
            raise RuntimeError("once")
    os.preadv = slowly
    emit("restored", round, step=checkpointer.restore(state))

train()
"""

STAGED = """
import os, signal, torch
from pathlib import Path

@perdure.resilient
def train(round):
    if round.index == 0:
        state = {"weight": torch.zeros(8)}
        round.checkpointer.save(1, state).wait(100)
        wait_flag("committed")
        signal_children(signal.SIGSTOP)
        round.checkpointer.save(2, state)
        raise RuntimeError("once")
    signal_children(signal.SIGCONT)

def signal_children(number):
    for children in Path("/proc/self/task").glob("*/children"):
        for pid in children.read_text().split():
            os.kill(int(pid), number)

train()
"""


def test_a_restore_that_advances_is_no_hang(launch, tmp_path) -> None:
    job = launch(SLOW_RESTORE, nproc=1, save=tmp_path / "save", rank_section_timeouts="setup=6", soft_timeout=6)
    assert job.wait_end() == 0
    assert [each.more["step"] for each in job.events("restored")] == [1]
    assert len(job.log("fault")) == 1


def test_the_restart_considers_a_staged_checkpoint_and_outlasts_its_frozen_writer(launch, tmp_path) -> None:
    job = launch(STAGED, nproc=1, save=tmp_path / "save")
    job.wait_log("checkpoint")
    job.set_flag("committed")
    job.wait_log("write_wait", "not waiting for rank 0 to write step 2")
    assert job.wait_end() == 0

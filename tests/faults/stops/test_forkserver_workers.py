"""A preemption of a job whose loader has the start method `forkserver`, which is the default from Python 3.14 on."""

import signal

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
import multiprocessing, time
import perdure
from torch.utils.data import DataLoader

@perdure.resilient
def train(round):
    from trainer_kit import emit, own_multiprocessing_directory, wait_flag

    own_multiprocessing_directory()
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch"])
    with round.pause(max=200):
        batches = iter(DataLoader(range(100), num_workers=1, multiprocessing_context=context))
        next(batches)
        emit("loading", round)
        wait_flag("signalled")
        loaded = [int(next(batches)) for _ in range(9)]
        processes = [*batches._workers, context.Process(target=time.sleep, args=(600,))]
        processes[-1].start()
        for process in processes:
            process.terminate()
            process.join(60)
    emit("ended", round, loaded=loaded, codes=[process.exitcode for process in processes])
    round.should_stop(1)

if __name__ == "__main__":
    train()
"""


def test_workers_survive_the_schedulers_signal_and_their_rank_can_still_end_them(launch):
    job = launch(TRAINER, head="", nproc=1, termination_grace_time=100, barrier_timeout=200)
    job.wait_for(lambda: job.events("loading"), "the first batch", 200)
    job.signal_all()
    job.set_flag("signalled")
    job.wait_end(200)
    assert job.log("fault") == []
    (ended,) = job.events("ended")
    assert ended.more["loaded"] == list(range(1, 10))
    assert ended.more["codes"] == [-signal.SIGKILL, -signal.SIGTERM]

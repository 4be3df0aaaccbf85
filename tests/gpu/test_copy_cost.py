"""`standby_interval = auto` counts the time for which a script's own synchronization waits for an overlapped copy."""

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
import time, torch
from perdure.checkpoint_io.saving import measurements, overlap, schedule, standby, standby_interval

# The schedule's clock advances only as this script says: 1 s for a step, and 3 s for a copy in the background.
clock = time.monotonic()
standby.monotonic = schedule.monotonic = overlap.monotonic = lambda: clock
standby.ALLOCATION_S = 60.0
# These undo tests/steady.py.
measurements.LEAST_COPIES[measurements.CopyKind.STANDBY] = measurements.COPIES_REMEMBERED
standby_interval.Agreement.has_elapsed = lambda self, step, interval: step >= self.tried_step + self.maxima.steps

@perdure.resilient
def train(round):
    global clock
    model = torch.nn.Linear(1024, 256, bias=False, device="cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    saver = round.checkpointer.saver
    for step, _ in round.steps(40, model=model, optimizer=optimizer):
        clock += 1.0
        model(torch.ones(1024, device="cuda")).sum().backward()
        if saver.pipeline.overlap._copy is not None:
            torch.cuda.synchronize()
            saver.pipeline.overlap.finish()
            clock += 3.0
            emit("waited", round, step=step)
        optimizer.step()
        optimizer.zero_grad()
    emit("finished", round, interval=saver.standbys.outlook.steps)

train()
"""


def test_the_interval_follows_the_delay_of_the_next_step(launch_on_gpus, tmp_path):
    job = launch_on_gpus(TRAINER, nproc=1, save=tmp_path / "save", save_interval=10**6)
    assert job.wait_end() == 0, job.output()
    assert [each.more["step"] for each in job.events("waited")] == [4, 5, 6, 13, 20]
    assert job.events("finished")[0].more["interval"] == pytest.approx(3000, abs=1)

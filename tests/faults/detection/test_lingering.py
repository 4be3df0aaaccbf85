"""A rank that stays at one line after the training is reported, and may still finish."""

import pytest

from ...mentions import Mentions

pytestmark = pytest.mark.fault

LOOP = """
import os, time, perdure, torch, torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(2, model=model, optimizer=optimizer):
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""

FUNCTION = """
import os, time, perdure

@perdure.resilient
def train(round):
    return round.rank

rank = train()
"""

UPLOAD = 'while rank == 0 and not os.path.exists("uploaded"): time.sleep(0.1)\n'


@pytest.mark.parametrize("training", [LOOP, FUNCTION], ids=["loop", "function"])
def test_the_warning_and_the_notification_name_the_line(launch, tmp_path, training):
    notified = tmp_path / "notified"
    notified.touch()
    settings = {"notify_command": f"cat >>{notified}", "notify_on": "degraded", "completion_timeout": 6}
    job = launch(training + UPLOAD, head="", nproc=2, **settings)
    line = f".py:{len(training.splitlines()) + 1}"
    warning = job.wait_log("lingers", "rank 0 on")
    assert (warning["level"], warning["text"]) == ("warning", Mentions("rank 0", "completion_timeout"))
    assert line in warning["text"]
    job.wait_for(lambda: line in notified.read_text() or None, "the notification")
    assert "rank 1" not in notified.read_text()
    (job.folder / "uploaded").touch()
    assert job.wait_end() == 0
    assert job.log("fault") == []


DEADLOCK = """
import threading
groups = [dist.new_group(), dist.new_group()]

def release():
    while not os.path.exists("released"): time.sleep(0.1)
    dist.barrier(groups[1 - rank])

helper = threading.Thread(target=release)
helper.start()
if rank == 0:
    dist.barrier(groups[0])
else:
    dist.barrier(groups[1])
helper.join()
"""


@pytest.mark.release
def test_ranks_that_wait_for_each_other_are_named_with_their_lines(launch):
    job = launch(LOOP + DEADLOCK, head="", nproc=2, completion_timeout=6)
    line = len((LOOP + DEADLOCK).splitlines()) - 1
    warning = job.wait_log("lingers", f".py:{line},")
    assert warning["text"] == Mentions("rank 0", "rank 1")
    assert f".py:{line - 2}," in warning["text"]
    (job.folder / "released").touch()
    assert job.wait_end() == 0

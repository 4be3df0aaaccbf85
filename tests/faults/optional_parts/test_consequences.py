"""What follows once an optional part has failed: for a later resume, in a hand-written loop, and after a deadlock."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ..harness import SLOW_HANGS
from ..loop_scripts import Script
from ..part_sweep import check_switched_off

pytestmark = pytest.mark.switches_off

SETUP = """
def broken(*args, **kwargs):
    raise OverflowError("unforeseen")

dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(nn.Linear(3, 3))
optimizer = torch.optim.AdamW(model.parameters())
"""

LOOP = """
seen = 0
for step, _ in perdure.steps(8, model=model, optimizer=optimizer, seen=seen):  # was: for step in range(1, 9):
    {}
    fault(step)
    optimizer.zero_grad()
    model(DATA * seen).square().mean().backward()
    optimizer.step()
    seen += 1
report(model, seen)
"""

BREAKS_SEARCH = (
    "if step == 3 and RANK: perdure.worker_runtime.training.state.changes.Changes._rebound = broken  # was: "
)


def test_a_resume_says_that_its_checkpoint_was_saved_without_the_search(launch, tmp_path):
    script = Script(launch, tmp_path, SETUP + LOOP.format(BREAKS_SEARCH))
    results = script.run_job({"7": "kill"}, nproc=2, rescue="off", standby_interval="off", save_interval=4)
    assert results == script.run_original(2), "the passed variable is still saved"
    assert script.job.log("ended")[-1]["text"] == Mentions("may not be exact", "step 4", "outside the state dicts")


def test_a_job_that_refuses_doubts_refuses_such_a_checkpoint(launch, tmp_path):
    script = Script(launch, tmp_path, SETUP + LOOP.format(BREAKS_SEARCH))
    script.run_job({"7": "kill"}, nproc=2, code=ExitCode.STATE_MISMATCH, inexact_data="refuse", async_save=False)
    assert script.job.reason() == Mentions("outside the state dicts", "inexact_data=allow")


def test_an_error_in_a_snapshot_needs_no_restart(launch, tmp_path):
    line = "if step == 4 and RANK: perdure.worker_runtime.rank.rescue.snapshot.Snapshots.take = broken  # was: "
    script = Script(launch, tmp_path, SETUP + LOOP.format(line))
    script.run_job({}, nproc=2, max_restarts=0)
    assert check_switched_off(script.job, "rescues") == 0
    assert script.job.log("at_risk")[-1]["text"] == Mentions("rescues are switched off")
    assert "in broken" in script.job.log("switched_off")[0]["detail"]


def test_an_error_in_the_first_snapshot_leaves_no_rank_in_ddps_rebuild_of_its_buckets(launch, tmp_path):
    line = "if RANK: import perdure.worker_runtime.rank.rescue.snapshot as it; it.Snapshots.take = broken  # was: "
    script = Script(launch, tmp_path, SETUP + LOOP.format(line))
    assert script.run_job({}, nproc=2) == script.run_original(2)
    assert check_switched_off(script.job, "rescues") == 1


def test_a_deadlock_with_the_update_barrier_costs_one_free_restart(launch, tmp_path):
    source = """
for step, _ in perdure.steps(6, model=model, optimizer=optimizer):  # was: for step in range(1, 7):
    optimizer.zero_grad()
    model(DATA).square().mean().backward()
    if RANK == 1 and step == 4:
        dist.recv(DATA, src=0)
    optimizer.step()
    if RANK == 0 and step == 4:
        dist.send(DATA * 2, dst=1)
report(model)
"""
    script = Script(launch, tmp_path, SETUP + source)
    assert script.run_job({}, nproc=2, **SLOW_HANGS) == script.run_original(2)
    assert check_switched_off(script.job, "rescues") == 1


def test_a_hand_written_loop_continues_without_its_rescues(launch, tmp_path):
    source = """
def broken(*args, **kwargs):
    raise OverflowError("unforeseen")

@perdure.resilient
def train(round):
    from perdure.worker_runtime.rank.rescue.watching import TensorWatch

    dist.init_process_group("gloo")
    model = nn.Linear(3, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    nn.init.zeros_(model.bias)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    for step in range((round.checkpointer.restore(state) or 0) + 1, 7):
        if step >= 4 and round.rank:
            TensorWatch.__init__ = broken
        optimizer.zero_grad()
        model.bias.sum().backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
    assert model.bias.tolist() == [-6.0] * 3

train()
"""
    script = Script(launch, tmp_path, source)
    script.run_job({}, nproc=2)
    assert check_switched_off(script.job, "rescues") == 1

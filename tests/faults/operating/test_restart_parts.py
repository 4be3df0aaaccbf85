"""A real job divides its restarts, and names the rank that the other has waited for."""

import re

import pytest

from ..loop_scripts import Script
from ..operator_commands import HEAD, STEPS, ask
from ..restart_parts import assert_divided, restarts_in

pytestmark = pytest.mark.fault

SLOW_SETUP = """
dist.init_process_group("gloo")
if RANK == 1 and os.path.exists("struck 3"):  # rank 0 waits in the constructor of DDP
    time.sleep(3)
model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in perdure.steps(5, model=model, optimizer=optimizer):
    fault(step)
    model(DATA).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def test_a_restart_in_new_processes_names_the_rank_with_the_slow_setup(launch, tmp_path):
    script = Script(launch, tmp_path, SLOW_SETUP)
    script.run_job({"3": "kill"}, nproc=2)
    (restart,) = restarts_in(script.job)
    assert_divided(restart)
    assert restart.parts_s["groups"] > 0
    # On a busy machine, another part may have a longer delay.
    (line,) = script.job.log("restart_times")
    assert [(late["rank"], late["node"]) for late in line["slowest"] if late["part"] == "setup"] == [(1, "n0")]


def test_planned_restarts_are_divided(launch, tmp_path):
    job = launch(HEAD + STEPS, nproc=2, save=tmp_path / "saves", save_interval=2, on_busy="wait")
    step = job.wait_log("checkpoint")["step"]
    ask(job, "rollback", step)
    job.wait_log("restart_times")
    ask(job, "reload")
    job.wait_for(lambda: job.log("restart_times")[1:] or None, "the times of the reload")
    assert job.finish() == 0
    assert [restart.is_planned for restart in restarts_in(job)] == [True, True]
    for restart, line in zip(restarts_in(job), job.log("restart_times"), strict=True):
        assert_divided(restart)
        logged_s = float(re.search(r"took (\S+) s", line["text"])[1])
        assert logged_s == pytest.approx(restart.total_s, abs=0.01)


@pytest.mark.release
def test_an_unmodified_script_has_a_total_and_unknown_parts(launch, tmp_path):
    source = SLOW_SETUP.replace("perdure.steps(5, model=model, optimizer=optimizer)", "enumerate(DATA[:5], 1)")
    script = Script(launch, tmp_path, source)
    script.run_job({"3": "kill"}, nproc=2)
    (restart,) = restarts_in(script.job)
    assert restart.outcome == "trained"
    assert [part for part, seconds in restart.parts_s.items() if seconds is not None] == ["stop", "processes"]
    assert restart.unknown_s > 0

"""Jobs whose script creates its process group before the function that an adapter runs in rounds."""

import pytest

from ...faults.operator_commands import ask

pytestmark = pytest.mark.fault

PROLOGUE = """
    import torch, torch.distributed as dist
    from perdure.worker_runtime.training.runtime_notes import restartable
    from perdure.worker_runtime.training.script_group import ScriptGroup, watch_script_group

    watch_script_group()
    dist.init_process_group("gloo")
"""
TRAINER = """
    if (os.environ.get("PERDURE_ROUND"), dist.get_rank()) == ("1", 1):
        os.kill(os.getpid(), signal.SIGKILL)

    def train(round):
        assert (round.rank, round.world_size) == (dist.get_rank(), dist.get_world_size())
        emit("edited" if round.settings.exit_timeout == 77 else "trains", round)
        step = 0
        while not round.should_stop(step):
            step += 1
            dist.barrier()
            round.ping(step)
            time.sleep(0.01)

    perdure.configure({"world_size_divisor_of": 2, "exit_timeout": 77 if has_flag("edit") else 66})
    ScriptGroup.adopt()
    restartable(train)()
"""


def test_the_processes_start_together_for_another_size_after_faults_and_for_a_reload(launch):
    """The first group has three ranks, which the script's settings rule out. Round 1 fails in its prologue."""
    job = launch(PROLOGUE + TRAINER, nproc=3, plain=False, exit_timeout=None)
    first = job.wait_round(0, "trains")
    assert len(first) == 2
    job.kill(first[0])
    job.wait_round(2, "trains")
    job.wait_log("recovered")
    job.set_flag("edit")
    ask(job, "reload")
    job.wait_round(4, "edited")
    ask(job, "stop")
    assert job.wait_end() == 143


def test_a_script_that_trains_outside_of_the_function_runs_unmodified(launch):
    source = """
    torch.optim.SGD([torch.zeros(1)]).step()
    wait_flag("end")
    """
    job = launch(PROLOGUE + source, nproc=1, plain=False, forming_timeout=3600, startup_timeout=3600)
    job.wait_log("program", "it runs unmodified")
    job.set_flag("end")
    assert job.wait_end() == 0

"""A hot spare does ahead what the ranks have done in their first steps, if that needs none of the user's code."""

import pytest

pytestmark = pytest.mark.fault

HEAD = """
import os, sys, threading, time
from pathlib import Path
import torch
import perdure
from trainer_kit import emit, set_flag, wait_flag

def children():
    return [int(pid) for each in Path("/proc/self/task").glob("*/children") for pid in each.read_text().split()]

def report_when(is_prepared):
    def watch():
        while not is_prepared():
            time.sleep(0.01)
        set_flag("prepared")

    if "PERDURE_SPARE" in os.environ:
        threading.Thread(target=watch, daemon=True).start()

def die_after_preparation(round, step):
    if round.index == 0 and step == 4:
        wait_flag("prepared")
        if round.rank == 0:
            os.kill(os.getpid(), 9)
        wait_flag("never")
"""


def test_a_spare_has_the_ranks_modules_and_a_writer_and_has_not_run_the_function(launch, tmp_path):
    """Only the function imports iniconfig and wave."""
    source = """
        MODULES = ["iniconfig", "sched", "torch.utils.show_pickle", "wave"]
        report_when(lambda: "torch.utils.show_pickle" in sys.modules)

        @perdure.resilient
        def train(round):
            emit("entered", round, modules=[name for name in MODULES if name in sys.modules], children=children())
            import iniconfig, sched, torch.utils.show_pickle
            if round.index == 0:
                os.environ["READ_AT_IMPORT"] = "1"
            import wave
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.SGD(model.parameters())
            for step, _ in round.steps(6, model=model, optimizer=optimizer):
                die_after_preparation(round, step)
                model(torch.ones(2)).sum().backward()
                optimizer.step()
            emit("trained", round, children=children())

        train()
    """
    spare = {"nproc": 2, "active_world_size": 1, "granularity": "rank", "respawn": False}
    job = launch(source, head=HEAD, torch=True, save=tmp_path / "save", save_interval=2, **spare)
    assert job.wait_end() == 0, job.output()
    first, second = (event.more for event in job.events("entered"))
    assert first == {"modules": [], "children": []}
    assert second["modules"] == ["sched", "torch.utils.show_pickle"]
    assert len(second["children"]) == 1
    assert job.wait_event("trained").more["children"] == second["children"]
    job.wait_log("checkpoint", "step 6 ")


@pytest.mark.gpus(3)
def test_a_spare_has_a_context_on_its_own_gpu(launch_on_gpus):
    source = """
        report_when(torch.cuda.is_initialized)

        @perdure.resilient
        def train(round):
            emit("entered", round, contexts=[gpu for gpu in range(3) if torch._C._cuda_hasPrimaryContext(gpu)])
            torch.cuda.set_device(round.local_rank)
            for step in range(1, 5):
                assert torch.ones(2, device="cuda").sum().item() == 2
                round.ping(step)
                die_after_preparation(round, step)

        train()
    """
    job = launch_on_gpus(source, head=HEAD, nproc=3, active_world_size=2, granularity="rank", respawn=False)
    assert job.wait_end() == 0, job.output()
    assert job.rounds()[1][0].more["contexts"] == [2]

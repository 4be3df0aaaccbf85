"""A replacement process can use its GPU, whatever the script imports."""

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
@perdure.resilient
def train(round):
    torch.cuda.set_device(0)
    check()
    round.ping(1)
    if round.index == 0:
        os.kill(os.getpid(), 9)
train()
"""


@pytest.mark.parametrize("base", [True, False])
def test_an_import_that_only_asks_for_a_gpu_is_rejected(run_on_gpus, tmp_path, base):
    (tmp_path / "asks.py").write_text("import torch; torch.cuda.is_available()")
    run_on_gpus(
        f"""
        import sys
        from perdure.worker_runtime.agent.processes.fork_child import Imports
        sys.path.append(os.getcwd())
        imports = Imports()
        steps = [dict(module=name, environ=dict(), base={base}, paths=[], argv=[]) for name in ("colorsys", "asks")]
        assert [imports.run(step)["rejection"] for step in steps] == ["", "initialises CUDA when it is imported"]
        assert not torch.cuda.is_initialized()
        """
    )


def test_a_slot_whose_fork_fails_before_its_first_step_is_started_by_exec(launch_on_gpus):
    source = """
import torch, traceback
def check():
    assert not any("fork_child" in each.filename and each.name == "main" for each in traceback.extract_stack())
"""
    job = launch_on_gpus(source + TRAINER, nproc=1)
    assert job.wait_end() == 0, job.output()
    assert "a forked process has failed before its first step" in job.output()

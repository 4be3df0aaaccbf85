"""Scripts that name Megatron's `pretrain()`, in jobs without `--framework`. A stand-in takes the place of Megatron."""

import sys

import pytest

from ..harness import DEADLINE_S

pytestmark = pytest.mark.fault

OLD_MEGATRON = """
import os, torch, torch.distributed as dist

def pretrain():
    dist.init_process_group("gloo")
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        optimizer.step()
        dist.barrier()
        if os.path.exists("fail"):
            raise RuntimeError("on purpose")
"""
CONVERSION = """
import os, time, torch.distributed as dist

def train():
    from megatron.training import pretrain

assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1"
dist.init_process_group("gloo")
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    raise ConnectionError("the hub is away")
dist.barrier()
time.sleep(7)  # longer than the timeouts of the start
open("converted-" + os.environ["RANK"], "w").close()
"""


def start(launch, folder, source, **settings):
    (folder / "script.py").write_text(source)
    command = ["env", "-C", str(folder), sys.executable, str(folder / "script.py")]
    return launch("", command=command, nproc=2, **settings)


@pytest.mark.timed
def test_a_conversion_is_restarted_has_no_timeout_and_completes(launch, tmp_path):
    job = start(launch, tmp_path, CONVERSION, startup_timeout=6, forming_timeout=6)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert sorted(path.name for path in tmp_path.glob("converted-*")) == ["converted-0", "converted-1"]
    assert "without a call of pretrain()" in job.reason()


def test_a_version_that_the_adapter_cannot_serve_runs_unmodified(launch, tmp_path):
    (tmp_path / "megatron").mkdir()
    (tmp_path / "megatron/__init__.py").touch()
    (tmp_path / "megatron/training.py").write_text(OLD_MEGATRON)
    job = start(launch, tmp_path, "from megatron.training import pretrain\npretrain()")
    job.wait_log("program", "it runs unmodified")
    (tmp_path / "fail").touch()
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert job.output().count("the script runs unmodified, because this version of Megatron-LM lacks") == 1
    assert "on purpose" in job.log("fault")[0]["text"]

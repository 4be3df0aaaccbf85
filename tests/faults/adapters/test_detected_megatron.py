"""Scripts that name Megatron's `pretrain()`, in jobs without `--framework`. A stand-in takes the place of Megatron."""

import sys

import pytest

from ...mentions import Mentions
from ..harness import DEADLINE_S

pytestmark = pytest.mark.fault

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


def test_a_version_that_lacks_a_hook_ends_the_job_and_trains_with_plain(launch, tmp_path):
    (tmp_path / "megatron").mkdir()
    (tmp_path / "megatron/__init__.py").touch()
    (tmp_path / "megatron/training.py").write_text("def pretrain():\n    open('trained', 'w').close()")
    source = "from megatron.training import pretrain\npretrain()"
    job = start(launch, tmp_path, source)
    assert job.wait_end(DEADLINE_S) == 78, job.output()
    assert job.reason() == Mentions("Megatron-LM", "lacks", "--plain")
    assert not (tmp_path / "trained").exists()
    job = start(launch, tmp_path, source, plain=True)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (tmp_path / "trained").exists()

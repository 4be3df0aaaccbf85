"""The commands on a machine with simulated GPUs."""

import json
import os

import pytest

from ..faults.harness import PERDURE
from ..warm import run_warm

pytestmark = pytest.mark.slow


@pytest.fixture
def perdure(machine, tmp_path):
    """Run the command with `words`, and return its exit code and output."""

    def run(*words, torch=False, **env):
        environment = {**os.environ, **machine.environment(tmp_path), **env}
        done = run_warm([PERDURE, *words], torch=torch, env=environment, cwd=tmp_path)
        return done.returncode, done.stdout + done.stderr

    return run


def test_nproc_per_node_counts_the_visible_gpus(perdure, tmp_path):
    (tmp_path / "count.py").write_text("import os; print('world of', os.environ['WORLD_SIZE'])")
    words = ("run", "--nproc-per-node=gpu", "--run-dir=run", "count.py")
    code, output = perdure(*words, CUDA_VISIBLE_DEVICES="1,3")
    assert (code, output.count("world of 2")) == (0, 2), output
    code, output = perdure(*words, CUDA_VISIBLE_DEVICES="")
    assert code != 0
    assert "no GPU is visible on this node" in output


def test_doctor_reports_nccl_and_too_few_gpus(perdure, tmp_path):
    (tmp_path / "nvidia_nccl_cu12-2.20.5.dist-info").mkdir()
    (tmp_path / "nvidia_nccl_cu12-2.20.5.dist-info/METADATA").write_text("Name: nvidia-nccl-cu12\nVersion: 2.20.5\n")
    code, output = perdure("doctor", "--nproc=5")
    assert code != 0
    assert "install NCCL 2.26.2 or newer" in output
    assert "needs --nproc 4 or less" in output


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--nproc=5"], "has 4 GPUs for 5 ranks"),
        (["--cases=sticky-error", "--backend=gloo"], "needs GPUs and NCCL"),
        (["--cases=node-loss"], "needs two nodes"),
        (["--state-size=30"], "with a unit"),
        (["--state-size=1GiB", "--cases=leaks"], "1.1 GB applies to the case checkpoint"),
        (["--state-size=90000TB"], "another --run-dir"),
    ],
)
def test_selftest_refuses_what_the_machine_cannot_run(perdure, words, message):
    code, output = perdure("selftest", *words)
    assert code == 78
    assert message in output


@pytest.mark.fault
def test_selftest_finds_no_leak_with_nvls(perdure, tmp_path):
    code, output = perdure("selftest", "--nproc=2", "--cases=leaks-nvls", torch=True)
    assert code == 0, output
    ranks = json.loads((tmp_path / "perdure-selftest.json").read_text())["ranks"]
    assert [rank["NCCL_NVLS_ENABLE"] for rank in ranks] == ["1", "1"]

"""The commands on a machine with GPUs."""

import json
import os

import pytest

from ..warm import run_warm
from .machines import KITS, PERDURE, CudaPopen, last_gpus


@pytest.fixture
def perdure(gpus, tmp_path):
    """Run the command with `words`, and return its exit code and output."""

    def run(*words, **env):
        environment = {**os.environ, **gpus.environment(tmp_path, *KITS), **env}
        done = run_warm([PERDURE, *words], popen=CudaPopen, env=environment, cwd=tmp_path)
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.mark.distinct_gpus
def test_nproc_per_node_counts_the_visible_gpus(perdure, gpus, tmp_path):
    (tmp_path / "count.py").write_text("import os; print('world of', os.environ['WORLD_SIZE'])")
    words = ("run", "--nproc-per-node=gpu", "--run-dir=run", "count.py")
    for count in (1, 2):
        code, output = perdure(*words, CUDA_VISIBLE_DEVICES=last_gpus(gpus, count))
        assert (code, output.count(f"world of {count}")) == (0, count), output
    code, output = perdure(*words, CUDA_VISIBLE_DEVICES="")
    assert code != 0
    assert "no GPU is visible on this node" in output


def test_doctor_reports_nccl_and_too_few_gpus(perdure, gpus, tmp_path):
    (tmp_path / "nvidia_nccl_cu13-2.20.5.dist-info").mkdir()
    (tmp_path / "nvidia_nccl_cu13-2.20.5.dist-info/METADATA").write_text("Name: nvidia-nccl-cu13\nVersion: 2.20.5\n")
    code, output = perdure("doctor", f"--nproc={gpus.gpus + 1}")
    assert code != 0
    assert "install NCCL 2.26.2 or newer" in output
    assert f"needs --nproc {gpus.gpus} or less" in output


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--nproc=3"], "has 2 GPUs for 3 ranks"),
        (["--cases=sticky-error", "--backend=gloo"], "needs GPUs and NCCL"),
        (["--cases=node-loss"], "needs two nodes"),
        (["--state-size=30"], "with a unit"),
        (["--state-size=1GiB", "--cases=leaks"], "1.1 GB applies to the case checkpoint"),
        (["--state-size=90000TB"], "another --run-dir"),
    ],
)
@pytest.mark.distinct_gpus
def test_selftest_refuses_what_the_machine_cannot_run(perdure, gpus, words, message):
    code, output = perdure("selftest", *words, CUDA_VISIBLE_DEVICES=last_gpus(gpus, 2))
    assert code == 78
    assert message in output


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.distinct_gpus
def test_selftest_finds_no_leak_with_nvls(perdure, tmp_path):
    code, output = perdure("selftest", "--nproc=2", "--cases=leaks-nvls")
    assert code == 0, output
    ranks = json.loads((tmp_path / "perdure-selftest.json").read_text())["ranks"]
    assert [rank["NCCL_NVLS_ENABLE"] for rank in ranks] == ["1", "1"]

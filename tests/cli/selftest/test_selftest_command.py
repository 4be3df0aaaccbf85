"""`perdure selftest` with real jobs: on gloo, on GPUs, on two nodes, and with a broken recovery."""

import os
import re
import signal
from pathlib import Path

import pytest

from ...gpu.machines import KITS, CudaPopen, last_gpus
from ...warm import LightPopen
from .running import DEADLINE_S, finish
from .running import start as start
from .running import work as work


@pytest.fixture
def start_on_gpus(start, gpus):
    """Like `start`, on two GPUs."""

    def start_there(*words, **env):
        env |= gpus.environment(*KITS) | {"CUDA_VISIBLE_DEVICES": last_gpus(gpus, 2)}
        return start(*words, env=env, popen=CudaPopen)

    return start_there


def with_startup_code(tmp_path, source):
    (tmp_path / "sitecustomize.py").write_text(source)
    return {"PYTHONPATH": str(tmp_path)}


@pytest.mark.fault
def test_it_passes_on_gloo_and_ignores_the_users_settings(start, work, tmp_path):
    (work / "perdure.toml").write_text("respawn = false\n")
    env = {"PERDURE_SAVE": str(tmp_path / "precious"), "PERDURE_NUM_IN_JOB_RESTARTS": "0"}
    cases = "checkpoint,kill-rank0-save,sticky-error"
    code, output, report = finish(start("--nproc=2", "--state-size=70MB", f"--cases={cases}", env=env), work)
    assert code == 0, output
    assert "2 passed, 0 failed, 1 skipped" in output
    assert (report["state_bytes"], len(report["timeouts"])) == (70_000_000, 4)
    assert "preempt_time: at least" in output
    assert "1/2 checkpoint: pass" in output
    assert (report["format_version"], report["passed"], report["backend"]) == (1, True, "gloo")
    assert {"perdure", "Python", "torch", "Linux"} <= report["versions"].keys()
    killed = report["cases"]["kill-rank0-save"]
    assert (killed["survivors"], killed["world_size"]) == (1, 2)
    assert killed["recovery_s"] > killed["connect_s"] > 0
    assert report["cases"]["sticky-error"]["detail"] == "needs GPUs and NCCL"
    assert sorted(each.name for each in work.iterdir()) == ["perdure-selftest.json", "perdure.toml"]
    assert not (tmp_path / "precious").exists()


@pytest.mark.release
@pytest.mark.fault
def test_it_passes_on_gpus(start_on_gpus, work):
    cases = "devices,checkpoint,rerun,exception-backward,kill-save,hang-item,forked-*,out-of-*,sticky-*,cuda-graph"
    process = start_on_gpus(f"--cases={cases},exception-*-init")
    code, output, report = finish(process, work)
    assert code == 0, output
    assert "12 passed, 0 failed, 0 skipped" in output
    assert report["backend"] == "nccl"
    assert re.fullmatch(r"2\.\d+\.\d+", report["versions"]["NCCL"])
    assert [rank["TORCH_NCCL_ASYNC_ERROR_HANDLING"] for rank in report["ranks"]] == ["0", "0"]
    assert [report["cases"][name]["survivors"] for name in ("out-of-memory", "sticky-error")] == [2, 1]


@pytest.mark.release
@pytest.mark.fault
@pytest.mark.stub
def test_it_keeps_the_users_allocator(start_on_gpus, gpus, work):
    process = start_on_gpus("--cases=environment", PYTORCH_ALLOC_CONF="max_split_size_mb:64")
    code, output, report = finish(process, work)
    assert code == 0, output
    assert [rank["PYTORCH_ALLOC_CONF"] for rank in report["ranks"]] == ["max_split_size_mb:64"] * 2
    assert not any("PYTORCH_CUDA_ALLOC_CONF" in rank for rank in report["ranks"])
    assert gpus.calls("expand") == []


@pytest.mark.fault
@pytest.mark.stub
def test_it_fails_when_the_abort_is_broken(start_on_gpus, gpus, work):
    gpus.gpus = 2
    gpus.abort_hangs(0)
    code, output, report = finish(start_on_gpus("--cases=exception-item", "--timeout=45"), work)
    assert (code, report["passed"], report["error"]) == (1, False, ""), output
    failed = report["cases"]["exception-item"]
    assert "did not recover in process" in failed["detail"] or "timed out" in failed["detail"]
    assert "FAIL" in output
    assert Path(failed["logs"], "perdure.log").exists()
    assert any("SelftestFault" in line for line in failed["log_tail"])


WITHOUT_RESCUES_AND_STANDBYS = """
import sys
if "selftest" in sys.orig_argv:
    from perdure.cli.selftest import node_job
    usual = node_job._default_job_options
    node_job._default_job_options = lambda *arguments: usual(*arguments) | {"rescue": "off", "standby-interval": "off"}
"""
WITH_A_FLIPPED_BIT = """
import perdure, torch
from torch.optim.optimizer import register_optimizer_step_post_hook

@register_optimizer_step_post_hook
def flip(optimizer, *_):
    round = perdure.current_round()
    for state in optimizer.state.values():
        if (round.index, round.rank, state["step"]) == (1, 1, 36):
            state["exp_avg"].to_local().view(torch.int32)[-1, -1] ^= 1
"""


@pytest.mark.release
@pytest.mark.fault
@pytest.mark.parametrize(
    ("name", "defect", "reason"),
    [
        ("default-ddp-kill", WITHOUT_RESCUES_AND_STANDBYS, "from step 0 instead of the rescue of step 34"),
        ("default-fsdp2-kill", WITHOUT_RESCUES_AND_STANDBYS, "from step 0 instead of the standby of step 32"),
        ("default-fsdp2-kill", WITH_A_FLIPPED_BIT, "after step 36, the bits of rank 1 differ"),
    ],
    ids=["no rescue", "no standby", "one bit"],
)
def test_a_default_job_fails_if_it_loses_steps_or_changes_a_bit(start, work, tmp_path, name, defect, reason):
    code, output, report = finish(start("--nproc=2", f"--cases={name}", env=with_startup_code(tmp_path, defect)), work)
    assert code == 1, output
    assert reason in report["cases"][name]["detail"]


@pytest.mark.release
@pytest.mark.fault
def test_all_cases_pass_on_gloo(start, work):
    code, output, _ = finish(start(env={"PERDURE_RESCUE": "off"}), work)
    assert code == 0, output
    assert "same bits after the rescue of step 34" in output
    assert "seconds to recover" in output
    assert "slowest rank" in output


@pytest.mark.release
@pytest.mark.fault
def test_the_default_jobs_pass_on_a_single_gpu(start_on_gpus, work):
    code, output, _ = finish(start_on_gpus("--nproc=1"), work)
    assert code == 0, output
    assert output.count("same bits after the standby") == 4


@pytest.mark.release
@pytest.mark.fault
def test_a_case_that_never_ends_fails_at_its_time_limit_and_the_next_one_gets_a_new_job(start, work, tmp_path):
    stuck = """
import os, signal, time
kill = os.kill
os.kill = lambda pid, number: time.sleep(900) if (pid, number) == (os.getpid(), signal.SIGKILL) else kill(pid, number)
"""
    words = ("--nproc=2", "--timeout=15", "--cases=kill-save,hang-item")
    code, output, report = finish(start(*words, env=with_startup_code(tmp_path, stuck)), work)
    assert code == 1, output
    assert report["cases"]["kill-save"]["detail"].startswith("timed out after 15 s")
    assert report["cases"]["hang-item"]["status"] != "skip"
    assert "starting job 2" in output
    assert list(work.glob("**/checkpoints")) == []


@pytest.mark.fault
def test_a_job_that_cannot_start_fails_with_the_reason(start, work):
    code, _, report = finish(start(env={"PERDURE_KEYS_FILE": str(work / "missing-keys")}), work)
    assert (code, report["passed"]) == (1, False)
    assert "missing-keys" in report["error"]
    assert {case["status"] for case in report["cases"].values()} == {"skip"}


def start_two_nodes(start, *words):
    return [
        start("--nnodes=2", f"--node-rank={index}", "--nproc=1", *words, env={"PERDURE_NODE": f"n{index}"})
        for index in range(2)
    ]


@pytest.mark.release
@pytest.mark.fault
def test_two_nodes_pass_and_one_survives_the_loss_of_the_other(start, work):
    first, second = start_two_nodes(start, "--cases=kill-save,node-loss")
    code, output, report = finish(first, work)
    assert code == 0, output
    assert (second.communicate(timeout=DEADLINE_S), second.returncode) == (("", ""), 0)
    assert [node["name"] for node in report["nodes"]] == ["n0", "n1"]
    assert [(case["status"], case["survivors"]) for case in report["cases"].values()] == [("pass", 1)] * 2
    assert os.listdir(work) == ["perdure-selftest.json"]


@pytest.mark.fault
def test_ctrl_c_on_the_first_node_leaves_nothing_behind_on_any(start, work):
    first, second = start_two_nodes(start, "--cases=environment,leaks")
    assert any("environment: pass" in line for line in first.stderr)
    os.killpg(first.pid, signal.SIGINT)
    assert [process.wait(DEADLINE_S) for process in (first, second)] == [130, 130]
    assert os.listdir(work) == []


@pytest.mark.fault
def test_a_node_that_is_interrupted_fails_the_test(start, work):
    first, second = start_two_nodes(start)
    assert any("starting job 1" in line for line in first.stderr)
    second.terminate()
    code, _, report = finish(first, work)
    assert (code, second.wait(DEADLINE_S), report["error"]) == (1, 143, "the self-test has ended on n1")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--cases=kil-item"], "did you mean kill-item?"),
        (["--cases=sticky-error"], "none of them can run here (needs GPUs and NCCL)"),
        (["--nproc=1", "--cases=kill-item"], "needs two ranks"),
        (["--nproc=1", "--state-size=1GB"], "which needs two ranks"),
        (["--nproc=0"], "at least 1 rank"),
        (["--backend=nccl"], "has 0 GPUs"),
        (["--nnodes=2"], "--node-rank"),
        (["--timeout=nan"], "--timeout nan"),
        (["--report=missing/report.json"], "cannot be written"),
        (["--run-dir=/dev/null/x"], "cannot write to"),
    ],
)
def test_wrong_options_are_refused_before_anything_starts(start, work, words, message):
    process = start(*words, popen=LightPopen)
    assert message in process.communicate(timeout=DEADLINE_S)[1]
    assert (process.returncode, os.listdir(work)) == (78, [])

"""Harmful Slurm settings are reported with a fix, and harmless ones are not."""

import pytest

from perdure.launchers.batch_script import EXAMPLE, JobRequest, batch_script, srun_function
from perdure.launchers.slurm_site import Site, check_no_kill, check_requeue, read_site, site_warnings

SCRIPT = EXAMPLE.read_text()
PREEMPTS = {"PreemptType": "preempt/partition_prio", "PreemptMode": "REQUEUE", "KillWait": "30 sec"}


def said(config: dict[str, str], partition: dict[str, str] | None = None, script: str = SCRIPT) -> str:
    return "\n".join(site_warnings(Site(config, partition or {}), script, 60.0))


@pytest.mark.parametrize(
    ("config", "partition"),
    [
        ({"PreemptMode": "OFF", "PreemptType": "preempt/none", "KillWait": "30 sec", "RequeueExit": "(null)"}, {}),
        # The script overrides these.
        ({"KillOnBadExit": "1", "WaitTime": "30 sec", "JobRequeue": "0", "JobFileAppend": "0"}, {}),
        ({"RequeueExit": "75", "RequeueExitHold": "1,16-17", "SrunPortRange": "0-0", "GresTypes": "(null)"}, {}),
        (PREEMPTS, {"PreemptMode": "REQUEUE", "GraceTime": "30"}),
        (PREEMPTS, {"PreemptMode": "OFF", "GraceTime": "0"}),
    ],
)
def test_harmless_settings_are_not_reported(config: dict[str, str], partition: dict[str, str]) -> None:
    assert said(config, partition) == ""


def test_conflicting_requeue_exit_codes_are_reported() -> None:
    assert "with code 16 (RESUME_TO_DISAMBIGUATE), 90 (BUDGET_SPENT), 91 (WORLD_TOO_SMALL);" in said(
        {"RequeueExit": "16,75,89-91"}
    )
    assert "scontrol release" in said({"RequeueExitHold": "70-80"})


def test_preemption_without_grace_time_or_requeue_is_reported() -> None:
    partition = {"PartitionName": "short", "PreemptMode": "REQUEUE", "GraceTime": "20"}
    assert "in partition short is killed after 50 s (GraceTime and KillWait), but needs 60 s" in said(
        PREEMPTS, partition
    )
    lines = said(PREEMPTS, {**partition, "PreemptMode": "CANCEL", "GraceTime": "600"})
    assert "cancelled, not requeued" in lines
    assert "killed" not in lines


def test_a_missing_gpu_request_is_reported() -> None:
    gpus = {"GresTypes": "gpu,nvme"}
    assert "--sbatch gpus-per-node=N" in said(gpus)
    for option in ("--gpus-per-node=8", "--gres=gpu:8"):
        assert said(gpus, script=SCRIPT.replace("#SBATCH --requeue", f"#SBATCH {option}")) == ""


def test_a_restricted_port_range_is_reported() -> None:
    assert "srun perdure doctor" in said({"SrunPortRange": "60001-63000"})


def test_a_default_memory_limit_is_reported_unless_the_script_asks_for_memory() -> None:
    assert said({"DefMemPerNode": "UNLIMITED"}, {"DefMemPerNode": "UNLIMITED"}) == ""
    assert "DefMemPerCPU=512 (MB)" in said({"DefMemPerCPU": "2000"}, {"DefMemPerCPU": "512"})
    assert said({"DefMemPerCPU": "2000"}, script=SCRIPT.replace("#SBATCH --requeue", "#SBATCH --mem=0")) == ""


@pytest.mark.parametrize("script", [SCRIPT, srun_function()])
def test_scripts_override_oom_kill_step_and_leave_nccl_variables_alone(script: str) -> None:
    assert "\nexport SLURM_OOM_KILL_STEP=0 " in script
    assert "NCCL_" not in script


def test_preemption_by_qos_has_the_grace_time_of_the_qos(tmp_path, monkeypatch) -> None:
    config = "PreemptType=preempt/qos\nPreemptMode=REQUEUE\nKillWait=30\nGraceTime=600"
    for name, output in {"scontrol": config, "sbatch": "in partition p", "sacctmgr": "00:00:10|cluster"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{output}'\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    (named,), (unnamed,) = (site_warnings(read_site(each), each, 60) for each in ("#SBATCH --qos=low\n", ""))
    assert "in QOS low is killed after 40 s" in named
    assert "--sbatch qos=NAME" in unnamed


@pytest.mark.parametrize("gpus", ["gpus-per-node=4", "gres=gpu:h100:4", "gpus-per-task=4"])
def test_a_small_share_of_the_cpus_is_reported(gpus: str) -> None:
    partition = {"TRES": "cpu=1792,mem=32000G,node=16,billing=1792,gres/gpu=128"}
    script = f"#SBATCH --{gpus}\n#SBATCH --cpus-per-task="
    assert "--sbatch cpus-per-task=56" in said({}, partition, f"{script}16\n")
    assert said({}, partition, f"{script}32\n") == said({}, {"TRES": "cpu=1792"}, f"{script}16\n") == ""


def test_an_exclusive_job_needs_no_advice_on_cpus_unless_its_number_is_fixed():
    partition = {"TRES": "cpu=1792,gres/gpu=128"}
    options = {"--gpus-per-node": "8", "--exclusive": ""}
    script = batch_script(JobRequest(2, 8, 60, ["t.py"], {}, options), SCRIPT)
    assert said({}, partition, script) == ""
    script = batch_script(JobRequest(2, 8, 60, ["t.py"], {}, options | {"--cpus-per-task": "32"}), SCRIPT)
    assert "cpus-per-task=112" in said({}, partition, script)


@pytest.mark.parametrize(
    ("script", "shown", "accounted", "environ", "warning"),
    [
        ("#!/bin/bash\n\n#SBATCH --nodes=2 --no-kill\nsrun", "", "", {}, None),
        ("#SBATCH -k", "", "", {}, None),
        ("srun --no-kill", "", "", {}, "unless sbatch got"),
        ("true\n#SBATCH --no-kill", "", "", {}, "unless sbatch got"),
        ("#SBATCH --no-kill=off # not --no-kill", "", "", {}, "unless sbatch got"),
        ("srun", "   SubmitLine=sbatch job.sh", "", {}, "the allocation lacks"),
        ("srun", "   SubmitLine=sbatch --no-kill job.sh", "", {}, None),
        ("srun", "", "sbatch -k job.sh", {}, None),
        ("srun", "", "", {"SBATCH_NO_KILL": "1"}, None),
        ("", "JobId=7", "salloc -N3", {}, "the allocation lacks"),
        ("", "", "", {}, None),
    ],
)
def test_a_missing_no_kill_is_reported_if_slurm_shows_it(
    script, shown, accounted, environ, warning, tmp_path, monkeypatch
):
    commands = {"scontrol": f"[ $1 = write ] && echo '{script}' || echo '{shown}'", "sacct": f"echo '{accounted}'"}
    for name, text in commands.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text.replace('echo', 'printf %s')}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    text = check_no_kill({"SLURM_JOB_ID": "7", **environ})
    assert text is None if warning is None else warning in text


@pytest.mark.parametrize(
    ("shown", "script", "warns"),
    [
        ("Requeue=0 Restarts=0", "srun perdure run t.py || perdure requeue", True),
        ("Requeue=1 Restarts=0", "srun perdure run t.py || perdure requeue", False),
        ("Requeue=0 Restarts=0", "srun perdure run t.py # || perdure requeue", False),
    ],
)
def test_a_forbidden_requeue_is_reported_if_the_script_asks_for_one(shown, script, warns, tmp_path, monkeypatch):
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\n[ $1 = write ] && echo '{script}' || echo '{shown}'\n")
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert bool(check_requeue({"SLURM_JOB_ID": "7", "ENVIRONMENT": "BATCH"})) == warns

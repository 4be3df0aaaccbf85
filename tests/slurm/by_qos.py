"""Preemption by QOS. These tests need `cluster/with-accounting.sh`, so pytest collects them only by name."""

import pytest

from .harness import slurm, until
from .test_requeue import end_after, long_grace, submit_waiting  # noqa: F401


def add_qos(name, mode):
    """Add a QOS with a grace time. Return a command that preempts its jobs."""
    slurm("sacctmgr", "-i", "add", "qos", name, f"PreemptMode={mode}", "GraceTime=600")
    slurm("sacctmgr", "-i", "add", "qos", f"over-{name}", f"Preempt={name}")
    until(lambda: f"QOS=over-{name}(" in slurm("scontrol", "show", "assoc_mgr", "flags=qos"), "slurmctld has the QOS")
    return "srun", "--partition=hi", f"--qos=over-{name}", "--nodes=4", "--exclusive", "true"


@pytest.mark.parametrize(
    ("mode", "partition", "state"),
    [
        ("requeue", "ca", "COMPLETED"),
        ("within,requeue", "ca", "COMPLETED"),
        ("cluster", "ca", "COMPLETED"),
        ("cancel", "gr", "PREEMPTED"),
    ],
)
def test_a_job_is_requeued_once_whatever_the_mode_of_its_qos(submit_waiting, mode, partition, state):  # noqa: F811
    """The partition's PreemptMode is the opposite one, and does not count."""
    qos = mode.replace(",", "-")
    preempt = add_qos(qos, mode)
    job = submit_waiting(f"--partition={partition} --qos={qos}")
    (job.folder / "finish").touch()
    slurm(*preempt)
    assert end_after(job, restarts=1) == (state, 1), job.describe()


def test_a_job_that_excludes_a_node_keeps_slurms_mark_and_runs_once_more(submit_waiting):  # noqa: F811
    preempt = add_qos("low", "requeue")
    job = submit_waiting("--qos=low")
    node = job.slurm_state()["NodeList"]
    job.run_dir.mkdir()
    (job.run_dir / "bad-nodes").write_text(f"{node}\n")
    (job.folder / "finish").touch()
    slurm(*preempt)
    assert end_after(job, restarts=2) == ("COMPLETED", 2), job.describe()
    assert job.slurm_state()["ExcNodeList"] == node

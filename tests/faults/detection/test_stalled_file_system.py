"""Jobs whose nodes lose their shared file system for longer than the hang timeouts. Each step reads a file there."""

import subprocess
import sys
import time

import pytest

from ..harness import HANGS

pytestmark = pytest.mark.alone

NODES = ("n0", "n1")
TRAINER = """
def note_first_step(round, step):
    if step == 1:
        emit("stepped", round)
run(note_first_step)
"""


def status_of(job):
    command = [sys.executable, "-m", "perdure", "status", "--run-dir", job.run_dir]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout


def test_a_stall_of_all_nodes_costs_no_restart(shared_mount, launch):
    job = launch(TRAINER, nodes=NODES, nproc=1, prefixes=shared_mount.prefixes(*NODES), **HANGS)
    job.wait_round(0, "stepped")
    with shared_mount.stalled():
        assert str(job.folder) in job.wait_log("file_system", "waiting for")["text"]
        outlasted_at = time.monotonic() + 2 * HANGS["hard_timeout"]
        job.wait_for(lambda: "waiting for the file system" in status_of(job) or None, "the status to name the stall")
        job.wait_for(lambda: time.monotonic() > outlasted_at or None, "the stall to outlast hard_timeout")
    job.wait_log("file_system", "answers again")
    assert job.finish() == 0
    job.assert_rounds(1)


def test_a_node_that_stalls_alone_is_the_root_cause_and_keeps_its_rank(shared_mount, launch):
    job = launch(
        TRAINER, nodes=NODES, nproc=1, prefixes=shared_mount.prefixes("n1", apart=["n1"]), min_world_size=2, **HANGS
    )
    job.wait_round(0, "stepped")
    with shared_mount.stalled("n1"):
        job.wait_log("file_system", "does not answer on node n1")
    assert len(job.wait_round(1)) == 2
    recovered = job.wait_log("recovered")
    assert recovered["rank"] == 1
    assert f"{job.folder}" in recovered["text"]
    assert job.finish() == 0
    assert not job.log("slot_empty")

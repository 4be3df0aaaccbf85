"""The test cluster itself."""

import os
import re
import signal
import socket
import tempfile
from pathlib import Path

import pytest

from .crashes import recorded_crashes
from .harness import boot_node, configured, heal, node_daemon, node_state, shared_memory, silence_node, slurm, until

CONNECTS = """#!/bin/bash
exec 3<>/dev/tcp/127.0.0.1/$1
exec sleep 600
"""


@pytest.fixture(autouse=True)
def _local_cluster():
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")


def test_a_crashed_slurmd_is_recorded_and_restarted_and_its_job_continues(submit) -> None:
    crashed = node_daemon("n0")
    job = submit(options=("--nodes=1", "--nodelist=n0"), ranks=1)
    job.wait_round(0, size=1)
    os.kill(crashed, signal.SIGSEGV)
    until(lambda: node_daemon("n0") not in (None, crashed), "slurmd -N n0 runs again")
    assert re.search("slurmd -N n0 .*crashed with SIGSEGV", recorded_crashes(Path(os.environ["SLURM_CONF"]))[-1])
    assert job.finish() == ("COMPLETED", "0:0")


def test_the_epilog_clears_the_shared_memory_of_a_node_after_its_last_job_and_no_other(submit) -> None:
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as of_this_machine:
        job = submit(options=("--nodes=1", "--nodelist=n0", "--cpus-per-task=4"), ranks=1)
        job.wait_round(0, size=1)
        slurm("srun", "--nodes=2", "--nodelist=n0,n1", "touch", "/dev/shm/left")
        until(lambda: slurm("squeue", "--noheader", "--format=%i").split() == [job.id], "the epilogs have run")
        assert (shared_memory("n0") / "left").exists()
        assert not (shared_memory("n1") / "left").exists()

        job.finish()
        until(lambda: not slurm("squeue", "--noheader"), "the epilog has run")
        assert list(shared_memory("n0").iterdir()) == []
        assert Path(of_this_machine.name).exists()


def test_a_silent_node_goes_down_and_comes_back_without_closing_its_connections(submit, tmp_path) -> None:
    script = tmp_path / "connects.sh"
    script.write_text(CONNECTS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(150)
        submit(str(server.getsockname()[1]), script=script, options=("--nodelist=n1", "--no-requeue"))
        connection, _ = server.accept()
    with connection:
        try:
            silence_node("n1")
            until(lambda: node_state("n1").startswith("down"), "SlurmdTimeout has passed")
            boot_node("n1")
            until(lambda: node_state("n1") == "idle", "n1 returns to service by itself")
        finally:
            heal(["n1"])
        with pytest.raises(BlockingIOError):
            connection.recv(1, socket.MSG_DONTWAIT)
        connection.sendall(b"?")
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


def test_a_job_outlives_restarts_of_slurmctld(submit) -> None:
    job = submit(options=("--nodes=1",), ranks=1)
    job.wait_round(0, size=1)
    with configured(SlurmdTimeout=300):
        assert "SlurmdTimeout = 300 sec" in " ".join(slurm("scontrol", "show", "config").split())
    assert job.finish() == ("COMPLETED", "0:0")

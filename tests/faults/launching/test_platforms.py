"""Jobs on a pod's volume, on hosts with two networks, and on a file system whose locks stay on each node."""

import os
import signal
import subprocess

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..cluster import STEP
from ..harness import SCRIPT, command_line
from ..network import Network

OWN_CLASS = """
import torch

class Options:
    def __reduce__(self):
        return unpickle, ()

def unpickle():
    emit("unpickled")
    return Options()

@perdure.resilient
def train(round):
    state = {"weight": torch.zeros(1), "options": Options()}
    step = round.checkpointer.restore(state) or 0
    round.checkpointer.save(step + 1, state, last=True).wait(100)
    emit("entered", round, resumed=step)
    wait_flag("release")

train()
"""
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "PERDURE_METRICS_PORT": "tcp://127.0.0.1:9400"}


def apply_fs_group(volume):
    """Change the modes as the kubelet does at each mount."""
    subprocess.run(["chmod", "--recursive", "--quiet", "g+rw", volume], check=False)  # temporary files vanish


def test_a_volume_with_an_fs_group_keeps_the_job_and_its_checkpoints_but_admits_no_foreign_pickle(launch, tmp_path):
    (volume := tmp_path / "volume").mkdir()

    def pod(signing_key):
        env = POD | {"PERDURE_SIGNING_KEY": signing_key, "PERDURE_JOB": "train"}
        return launch(OWN_CLASS, nproc=1, env=env, run_dir=volume / "run", save=volume / "saves")

    first = pod("the key of all pods")
    first.wait_round(0)
    apply_fs_group(volume)
    os.kill(first.controller_pid(), signal.SIGKILL)
    first.wait_log("agent", "is back")
    assert first.finish() == 0

    apply_fs_group(volume)
    second = pod("the key of all pods")
    assert second.wait_round(0)[0].more["resumed"] == 1
    assert second.finish() == 0

    stranger = pod("the key of another user")
    assert stranger.wait_end() == ExitCode.STATE_MISMATCH
    assert "trust=True" in stranger.reason()
    assert not stranger.events("unpickled")


ENTERS = """
emit("entered", master=os.environ["MASTER_ADDR"])
wait_flag("release")
"""


@pytest.fixture
def two_networks():
    """Two hosts that share one network. Each has its default route on another, private one."""
    try:
        network = Network("n0", "n1")
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    try:
        for number, name in enumerate(network.names):
            uplink = ["link add up0 type veth peer name up1", "link set up0 up", "link set up1 up"]
            uplink += [f"addr add 172.17.{number}.2/24 dev up0", f"route add default via 172.17.{number}.1"]
            command = ["ip", "-n", network.space(name), "-batch", "-"]
            subprocess.run(command, input="\n".join([*uplink, ""]), text=True, check=True)
        yield network
    finally:
        network.remove()


@pytest.mark.netns
def test_the_master_address_chooses_the_network(two_networks, launch):
    master = two_networks.address("n0")

    def options(order):
        return ["--nnodes=2", f"--node-rank={order}", f"--master-addr={master}", "--run-dir=run", *command_line({})]

    prefixes = {name: two_networks.prefix(name) for name in two_networks.names}
    job = launch(ENTERS, head=SCRIPT, nodes=two_networks.names, launcher=options, prefixes=prefixes)
    assert [event.more["master"] for event in job.wait_round(0).values()] == [master, master]
    assert job.finish() == 0


def test_a_second_step_is_a_job_of_its_own_although_it_sees_no_lock(launch):
    options = ["--network-interface=lo", *command_line({})]
    env = STEP | {"PERDURE_JOB": ""}
    job = launch(ENTERS, head=SCRIPT, launcher=lambda _: options, env=env, node_env={"n1": {"SLURM_STEP_ID": "1"}})
    job.wait_round(0)
    runs = job.folder / "perdure-runs"
    (runs / "7" / "launches" / "alive").unlink()  # the next step gets a file without the first one's lock
    job.start_agent("n1")
    job.wait_for(lambda: len(job.events("entered", rank=0, world=1)) == 2, "rank 0 of both steps")
    assert job.finish() == 0
    assert sorted(path.parent.name for path in runs.glob("*/verdict.json")) == ["7", "7.job2"]

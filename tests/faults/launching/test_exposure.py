"""What a real job exposes to the network, and how it protects itself there and in its checkpoint directory."""

import ipaddress
import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.fence import Fence
from perdure.protocol.checkpoints import ControllerTerm

from ...s3.namespace import inside
from ...warm import WarmPopen
from ..cluster import kill_controller
from ..network import Network

pytestmark = pytest.mark.fault

SAVES = """
@perdure.resilient
def train(round):
    import torch, torch.distributed as dist
    dist.init_process_group("gloo")
    state = {"w": torch.arange(1 << 20), "own": torch.tensor([round.rank])}
    start = round.checkpointer.restore(state) or 0
    if "FORGE" in os.environ and round.rank == 0:
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
        epoch = round.checkpointer.context.attempt_id
        store.set(f"perdure/replicas/{start + 2}-{epoch:x}-{round.index}/members", "1:unsigned ")
    dist.barrier()
    round.checkpointer.save(start + 2, state)
    emit("saved", round, store=int(os.environ["MASTER_PORT"]), gloo=os.environ["GLOO_SOCKET_IFNAME"])
    wait_flag("release", round)
train()
"""


def listeners(job):
    """Return the address of each TCP port on which a process of the job listens, as the kernel shows it."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"FAULTS_MARK={job.mark}".encode() not in (process / "environ").read_bytes():
                continue
            sockets = set()
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):
                    sockets.add(os.readlink(descriptor))
            rows = [row.split() for name in ("tcp", "tcp6") for row in (process / "net" / name).read_text().split("\n")]
            for row in rows:
                if row[3:4] == ["0A"] and f"socket:[{row[9]}]" in sockets:
                    host, port = row[1].split(":")
                    words = (int(host[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(host), 8))
                    found[str(ipaddress.ip_address(b"".join(words))), int(port, 16)] = None
    return list(found)


def tiers(folder):
    local = {"non_persistent_local_ckpt_dir": str(folder / "local"), "non_persistent_save_interval": 1}
    return {"save": str(folder / "saves"), "save_interval": 2, **local}


@pytest.mark.cold
def test_single_machine_job_listens_on_loopback_and_ignores_unsigned_values(launch, tmp_path):
    """torch is imported inside the function, after the round has begun. The hot spare holds a port too."""
    job = launch(
        SAVES, nproc=3, active_world_size=2, soft_timeout=80, hard_timeout=85, env={"FORGE": "1"}, **tiers(tmp_path)
    )
    store = job.wait_event("saved", rank=0).more["store"]
    job.wait_log("checkpoint", "step 2")
    job.wait_for(lambda: any("forged value" in line["text"] for line in job.log()), "a warning about the forged value")
    listening = listeners(job)
    assert {host for host, _ in listening} == {"127.0.0.1"}
    controller = int(job.endpoint()["address"].rpartition(":")[2])
    assert {store, controller} < {port for _, port in listening}
    assert len(listening) >= 6
    assert job.finish() == 0
    assert {event.round for event in job.events("saved")} == {0}


class NamespacedPopen(WarmPopen):
    """Gives a warm start to a command that begins with `Network.prefix`, by entering the namespace itself."""

    def __init__(self, command, **options):
        self.template(options["env"])  # the template outlives the namespace, so it starts outside
        with inside(f"/run/netns/{command[3]}"):
            super().__init__(command[4:], **options)


@pytest.fixture
def network():
    try:
        made = Network("n0", "n1")
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    yield made
    made.remove()


@pytest.mark.netns
def test_all_sockets_follow_the_network_interface(network, launch, tmp_path):
    """The interface has another name on each node. Only the controller has the setting."""
    names = [f"pd{network.mark}i{number}" for number in (1, 2)]
    prefixes = {node: network.prefix(node) for node in network.names}
    node_env = {node: {"GLOO_SOCKET_IFNAME": name} for node, name in zip(network.names, names, strict=True)}
    job = launch(
        f"import torch\n{SAVES}",
        nodes=network.names,
        nproc=1,
        prefixes={**prefixes, "controller": network.prefix("n0")},
        node_env=node_env,
        popen=NamespacedPopen,
        host="*",
        agent_options=[],
        network_interface=",".join(names),
        replication=1,
        **tiers(tmp_path),
    )
    job.wait_log("checkpoint", "step 2")
    assert {host for host, _ in listeners(job)} == {network.address(node) for node in network.names}
    assert [job.wait_event("saved", rank=rank).more["gloo"] for rank in (0, 1)] in (names, names[::-1])
    assert job.finish() == 0


def test_missing_interface_is_a_configuration_error(launch):
    job = launch(nproc=1, network_interface="absent0")
    assert job.wait_end() == 78
    assert "network_interface=absent0" in job.output()
    assert "use one of" in job.output()


def test_new_controller_puts_up_the_fence_and_steps_down_at_a_newer_one(launch, tmp_path):
    saves = tmp_path / "saves"
    job = launch(nodes=("n0", "n1"), nproc=1, save=str(saves))
    job.wait_round(0)
    kill_controller(job)
    job.start_controller()
    token = json.loads((job.run_dir / "identity.json").read_text())["token"]
    job.wait_for(lambda: list(saves.glob(f".perdure-fence-v1-{token}-1-2-*")), "the second controller's fence")
    Fence(saves, token, ControllerTerm(1, 3, time.time_ns() // 1_000_000)).put_up()
    assert "incarnation 3 of attempt 1 has taken over" in job.wait_log("replaced", "steps down")["text"]
    assert job.finish() == 0


def test_async_save_of_an_unmodified_script_signs_its_values(launch, tmp_path):
    script = f"""
    import os, torch, torch.distributed as dist
    from perdure.checkpoint_io import async_save
    dist.init_process_group("gloo")
    for name in "ab":
        async_save({{"w": torch.arange(1 << 20)}}, checkpoint_id="{tmp_path}/" + name).result()
    dist.barrier()
    store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
    answers = [store.get(key) for key in store.list_keys() if key.endswith("/published")]
    assert len(answers) == 2 and all(answers), "without a signature, the answer of a successful commit is empty"
    dist.barrier()
    dist.destroy_process_group()
    """
    assert launch(script, head="", nproc=2, num_in_job_restarts=0).wait_end() == 0
    assert (tmp_path / "b" / ".metadata").exists()

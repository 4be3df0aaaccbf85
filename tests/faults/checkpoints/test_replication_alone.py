"""`--replication 1` without other settings, in real jobs whose ranks have no replicas."""

import os
import shutil
import signal
import stat
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path

import pytest

from perdure.protocol.host.private_tier import host_user, private_directory

from ...checkpoint_io.writing import tmpfs
from ...mentions import Mentions
from ..processes import descendants_of, kill_all_with, processes_with

pytestmark = pytest.mark.fault

TRAINER = """
import itertools, torch, torch.distributed as dist
from perdure.checkpoint_io.saving import interval, optional_tier, standby_interval

interval.EXTRAPOLATION = 0.001  # `auto` expects so many faults that it saves as often as it can
if "SMALL_NODE" in os.environ:
    optional_tier.TIER_COPIES = optional_tier.TIGHT_TIER_COPIES = 1 << 40
if "ALL_STANDBYS" in os.environ:  # in other tests, `auto` stages only step 1, which the local tier takes here
    standby_interval.Agreement.has_elapsed = lambda self, step, interval: step > self.tried_step
if "TIGHT_NODE" in os.environ:
    optional_tier.TIER_COPIES = 1 << 40

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model = torch.nn.Linear(512, 512, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    loop = round.steps(model=model, optimizer=optimizer, loader=itertools.count())
    emit("resumed", round, step=loop.step)
    for step, _ in loop:
        optimizer.zero_grad()
        (model.weight.sum() * (round.rank + 1)).backward()
        orders = torch.tensor([has_flag(f"hold-{round.index}"), has_flag(f"kill-{round.index}"), has_flag("release")])
        dist.broadcast(orders, 0)
        if orders[0]:
            emit("held", round, step=step - 1)
            wait_flag("never", round)
        if orders[1] and round.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        if orders[2]:
            break
        time.sleep(0.02)
    emit("finished", round, is_exact=bool((model.weight == -step * (round.rank + 1)).all()))

train()
"""


@pytest.fixture
def private(tmp_path):
    directory = Path(private_directory(host_user(), str(tmp_path / "save")))
    yield directory
    if directory.is_symlink():
        directory.unlink()
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def start(launch, tmp_path, private):
    def launch_with(nodes=("n0", "n1"), **more):
        sizes = {"nproc": 1, "active_world_size": 2, "min_world_size": 2}
        return launch(TRAINER, nodes=nodes, save=tmp_path / "save", save_interval=10**6, replication=1, **sizes | more)

    return launch_with


def replicated_step(private):
    """Return the newest step whose two shards are each on two nodes, or 0."""
    with suppress(FileNotFoundError):
        names = [path.parent.name for path in private.glob("*/iter_*/__*.shard")]
        return max((int(name[5:12]) for name in names if names.count(name) >= 4), default=0)
    return 0


def await_replicas(job, private, after=0):
    """Wait for two replicated checkpoints. By the second, the controller has received the reports of the first."""
    first = job.wait_for(lambda: (step := replicated_step(private)) > after and step, "a replicated checkpoint")
    job.wait_for(lambda: replicated_step(private) > first, "another replicated checkpoint")
    return first


def kill_job(job):
    os.kill(job.controller_pid(), signal.SIGSTOP)  # it must not see its ranks die
    for pid, _ in processes_with(job.mark):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    while processes_with(job.mark):
        kill_all_with(job.mark)
    for process in job.processes():
        process.wait(120)


def assert_exact_end(job):
    assert job.finish() == 0
    assert [event.more["is_exact"] for event in job.events("finished")] == [True, True]


@pytest.mark.smoke
def test_a_spare_replaces_a_node_that_is_lost_with_its_memory(start, private):
    job = start(nodes=("n0", "n1", "n2"))
    step = await_replicas(job, private)
    assert stat.S_IMODE(private.stat().st_mode) == 0o700
    job.set_flag("hold-0")
    node = job.wait_round(0, "held")[1].slot.split("/")[0]
    agent = job.agents.pop(node)
    for number, pid in product((signal.SIGSTOP, signal.SIGKILL), [agent.pid, *descendants_of(agent.pid)]):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    agent.wait(120)
    shutil.rmtree(private / node)
    assert job.wait_round(1, "resumed")[1].more["step"] >= step
    assert_exact_end(job)
    assert not private.exists()
    assert str(private) not in job.log("ended")[-1]["text"]


@pytest.mark.parametrize("is_save_deleted", [False, pytest.param(True, marks=pytest.mark.release)])
def test_the_next_job_finds_the_directory_unless_it_is_a_new_training(start, private, tmp_path, is_save_deleted):
    first = start()
    step = await_replicas(first, private)
    first.set_flag("hold-0")
    first.wait_round(0, "held")
    kill_job(first)
    if is_save_deleted:
        shutil.rmtree(tmp_path / "save")
    second = start()
    resumed = second.wait_round(0, "resumed")[0].more["step"]
    assert resumed == 0 if is_save_deleted else resumed >= step
    assert_exact_end(second)
    assert not private.exists()


def test_a_job_that_is_stopped_for_a_missing_mount_keeps_the_earlier_checkpoints(start, private, tmp_path):
    first = start()
    step = await_replicas(first, private)
    first.set_flag("hold-0")
    first.wait_round(0, "held")
    kill_job(first)
    (tmp_path / "save").rename(tmp_path / "unmounted")

    second = start()
    second.wait_log("training", "check its mount")
    second.wait_round(0, "resumed")
    second.signal_all(signal.SIGTERM)
    second.wait_end()
    assert str(private) in second.log("ended")[-1]["text"]

    shutil.rmtree(tmp_path / "save")
    (tmp_path / "unmounted").rename(tmp_path / "save")
    third = start()
    assert third.wait_round(0, "resumed")[0].more["step"] >= step
    assert_exact_end(third)
    assert not private.exists()


def test_a_node_without_room_leaves_the_job_its_standbys(start, private):
    standbys = {"ALL_STANDBYS": "1"}
    job = start(node_env={"n0": standbys, "n1": standbys | {"SMALL_NODE": "1"}})
    line = job.wait_log("at_risk", "replication has no effect")
    assert line["text"] == Mentions("node n1", "host memory", "remount", "--non-persistent-local-ckpt-dir")
    assert line["node_steps"] == 10**6 > line["process_steps"]
    job.set_flag("kill-0")
    assert job.wait_round(1, "resumed")[0].more["step"] > 0
    assert not list(private.glob("n1/iter_*/__1*"))
    assert_exact_end(job)
    assert not private.exists()
    assert not [line for line in job.log() if line["event"] in ("save_failed", "save_passed", "tier_takeover")]


@pytest.fixture
def limit(private):
    """Return a function that gives each node a tmpfs for a number of shards of 1 MiB."""
    with ExitStack() as stack:

        def mount(shards):
            private.mkdir(mode=0o700)
            for node in ("n0", "n1"):
                stack.enter_context(tmpfs(private / node, f"{shards * 1024 + 512}k"))

        yield mount


def test_a_tight_tier_gets_by_with_two_checkpoints_without_a_failed_write(start, private, limit):
    limit(shards=4)
    job = start(node_env={"n1": {"TIGHT_NODE": "1"}})
    step = await_replicas(job, private, after=await_replicas(job, private))
    job.set_flag("hold-0")
    job.wait_round(0, "held")
    assert not job.log("save_failed")
    os.kill(job.wait_round(0, "held")[1].pid, signal.SIGKILL)
    resumed = job.wait_round(1, "resumed")[0].more["step"]
    assert resumed >= step
    await_replicas(job, private, after=resumed)
    assert_exact_end(job)


def test_a_tier_that_has_less_room_than_it_has_measured_recovers(start, private, limit):
    limit(shards=4)  # the ranks measure /dev/shm itself, which has room
    job = start()
    await_replicas(job, private, after=job.wait_log("save_failed")["step"])
    assert_exact_end(job)


@pytest.mark.release
def test_a_link_in_place_of_the_directory_is_not_followed(start, private, tmp_path):
    target = tmp_path / "target"
    target.mkdir()
    private.symlink_to(target)
    job = start()
    assert job.wait_log("at_risk", "replication has no effect")["text"] == Mentions("this user", str(private))
    assert_exact_end(job)
    assert os.listdir(target) == []


@pytest.mark.release
def test_the_directory_is_private_again_after_systemd_has_removed_it(start, private):
    job = start()
    await_replicas(job, private)
    step = replicated_step(private)
    shutil.rmtree(private.rename(private.with_name(f"removed-{private.name}")), ignore_errors=True)
    await_replicas(job, private, after=step)
    assert stat.S_IMODE(private.stat().st_mode) == 0o700
    assert_exact_end(job)
    assert not private.exists()

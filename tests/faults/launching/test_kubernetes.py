"""The commands and environments of the example manifests, in pods that share no run directory."""

import re
import signal

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ..pods import Cluster, load

MANIFESTS = ("indexed-job.yaml", "kubeflow-trainer.yaml")
WITH_BUCKET = "indexed-job-bucket.yaml"

MODEL = """
import hashlib
import torch

def initial():
    return {"weight": torch.zeros(64), "momentum": torch.zeros(64)}

def gradient(state, step, rank):
    target = torch.randn(64, generator=torch.Generator().manual_seed(2 * step + rank))
    return state["weight"] * 0.01 - target

def update(state, total):
    state["momentum"].mul_(0.9).add_(total)
    state["weight"].sub_(state["momentum"] * 0.01)

def digest(state):
    return hashlib.sha256(repr([tensor.tolist() for tensor in state.values()]).encode()).hexdigest()
"""

TRAINER = """
import os, time
import torch.distributed as dist
import perdure

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    state = initial()
    start = round.checkpointer.restore(state) or 0
    for step in range(start + 1, 1_000_000):
        is_released = os.path.exists(os.path.join(os.environ["FAULTS_FOLDER"], "release"))
        total = torch.cat([gradient(state, step, round.rank), torch.tensor([float(is_released)])])
        dist.all_reduce(total)
        update(state, total[:-1])
        round.ping(step)
        if step == start + 3:
            print(f"trains from={start} rank={round.rank} world={round.world_size} pid={os.getpid()}", flush=True)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            print(f"stopped step={step}", flush=True)
            break
        if total[-1] and step > start + 3:
            print(f"final step={step} digest={digest(state)}", flush=True)
            break
        time.sleep(0.02)
    dist.destroy_process_group()

train()
"""


def uninterrupted(steps):
    """Return the digest after `steps` steps of two ranks."""
    model = {}
    exec(MODEL, model)
    state = model["initial"]()
    for step in range(1, steps + 1):
        model["update"](state, model["gradient"](state, step, 0) + model["gradient"](state, step, 1))
    return model["digest"](state)


@pytest.fixture
def deploy(tmp_path):
    made = []

    def start(manifest):
        try:
            made.append(Cluster(load(manifest), tmp_path, MODEL + TRAINER, pods=5))
        except RuntimeError as error:
            pytest.skip(f"no network namespaces can be made here: {error}")
        return made[0]

    yield start
    for cluster in made:
        cluster.remove()


def trains(cluster, pod, count):
    """Wait until `pod` trains for the `count`th time. Return the step that it resumed from, its rank and its pid."""
    pattern = r"trains from=(\d+) rank=(\d) world=2 pid=(\d+)"
    found = cluster.wait_for(lambda: re.findall(pattern, pod.output)[count - 1 :], f"run {count} in {pod.folder.name}")
    return tuple(map(int, found[0]))


def evict(cluster, pod):
    """Evict `pod`, and return the step after which its rank stopped."""
    pod.signal(signal.SIGTERM)
    assert cluster.wait_exit(pod) == ExitCode.TERMINATED, pod.output
    return int(re.findall(r"stopped step=(\d+)", pod.output)[-1])


def assert_ends_as_without_faults(cluster, *pods):
    (cluster.folder / "release").touch()
    assert [cluster.wait_exit(pod) for pod in pods] == [0, 0], pods[0].output
    ((steps, digest),) = {re.search(r"final step=(\d+) digest=(\w+)", pod.output).groups() for pod in pods}
    assert digest == uninterrupted(int(steps))


@pytest.mark.netns
@pytest.mark.parametrize("manifest", [MANIFESTS[0], in_release(MANIFESTS[1])])
def test_evicting_and_replacing_each_pod_changes_no_bit(deploy, manifest):
    cluster = deploy(manifest)
    second = cluster.start(1)  # before the first pod's name resolves
    cluster.wait_for(lambda: "cannot be resolved" in second.output, "a failed lookup")
    first = cluster.start(0)
    _, _, pid = trains(cluster, first, 1)
    trains(cluster, second, 1)
    refused = second.execute("perdure", "grow")
    assert (refused.returncode, "cannot grow beyond 2 ranks" in refused.stderr) == (1, True), refused.stderr
    kept_on_node = [path.name for path in (second.folder / "perdure-runs").glob("*/*")]
    assert kept_on_node == ["editions"], "a pod without the controller stores only its copy of the code"

    step = evict(cluster, second)
    cluster.wait_for(lambda: "(replacement_timeout) for 1 node to replace" in first.output, "the wait for a node")
    second = cluster.start(1)
    assert trains(cluster, first, 2) == (step, 0, pid), "no step is lost, and the survivor keeps its process"
    assert trains(cluster, second, 1)[:2] == (step, 1)
    assert "ERROR" not in first.output

    step = evict(cluster, first)
    first = cluster.start(0)
    assert trains(cluster, second, 2)[0] == step
    attempts = second.output.count("new attempt")
    assert attempts > 0

    first.signal(signal.SIGKILL)  # the node fails without warning, some steps after the checkpoint
    cluster.wait_exit(first)
    first = cluster.start(0)
    assert trains(cluster, second, 3)[0] >= step
    assert second.output.count("new attempt") > attempts
    assert_ends_as_without_faults(cluster, first, second)


def test_a_bucket_outlives_all_pods_and_their_disks(s3, deploy, monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME")
    cluster = deploy(WITH_BUCKET)
    cluster.use_bucket(s3)
    pods = [cluster.start(0), cluster.start(1)]
    cluster.wait_for(lambda: s3.keys("train/latest_checkpointed_iteration.txt"), "a commit")
    for pod in pods:
        pod.signal(signal.SIGKILL)
    for pod in pods:
        cluster.wait_exit(pod)
    pods = [cluster.start(0), cluster.start(1)]
    assert trains(cluster, pods[0], 1)[0] >= 100
    assert_ends_as_without_faults(cluster, *pods)


@pytest.mark.parametrize("manifest", [*MANIFESTS, WITH_BUCKET])
def test_a_manifest_replaces_pods_only_if_that_can_help(manifest):
    workload = load(manifest)
    retried = {"RESUME_TO_DISAMBIGUATE", "INTERNAL", "REQUEUE", "WORLD_TOO_SMALL", "NOT_FORMED", "CONTROLLER_LOST"}
    assert workload.final_codes == {code for code in ExitCode if 0 < code < 128 and code.name not in retried}
    assert workload.pod["restartPolicy"] == "Never"
    (preempt_s,) = re.findall(r"(?:--preempt-time=|PERDURE_PREEMPT_TIME', 'value': ')(\d+)", str(workload.container))
    assert int(preempt_s) < workload.pod["terminationGracePeriodSeconds"]

"""A recipe of Bridge, with Bridge's real dependencies and a script that reads RANK, on two nodes and a spare.

No template takes part: the first processes import everything, and the fork server has to preload it for the others.
"""

import os
import signal
import subprocess
from contextlib import suppress
from itertools import product
from types import SimpleNamespace

import pytest

from ...faults.processes import descendants_of
from .conftest import BridgePopen, visible_gpus
from .installed_bridge import SCRIPT, TINY_RECIPE, installed_environment
from .jobs import reports, weights

pytestmark = [pytest.mark.fault, pytest.mark.cold, pytest.mark.stub, pytest.mark.gpus(3), pytest.mark.timeout(2400)]

START_S = 900
"""Six processes import Bridge at once, beside other tests."""
NODES = ("n0", "n1", "n2")
RECIPE = (str(SCRIPT), *TINY_RECIPE, "train.train_iters=16")
EVENTS = ("raise:1:4", "kill:0:8", "hold:0:12", "hold:1:12")
README_LINE = ("--nproc=1", "--active-world-size=2", "--replication=1")


@pytest.fixture
def environment(gpus, tmp_path, temporary):
    return installed_environment(gpus, tmp_path / "cache") | {"TMPDIR": temporary}


def train_with_torchrun(home, environment):
    home.mkdir()
    torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d", "--local-addr=127.0.0.1")
    done = subprocess.run(
        [BridgePopen.python, *torchrun, "--rdzv-endpoint=127.0.0.1:0", *RECIPE],
        cwd=home,
        env=os.environ | environment | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=START_S,
    )
    assert done.returncode == 0, done.stderr[-8000:]
    return SimpleNamespace(home=home)


def options_of_node(index):
    nodes = (f"--nnodes={len(NODES)}", f"--node-rank={index}", "--run-dir=run")
    return [*nodes, *README_LINE, f"--startup-timeout={START_S}", f"--forming-timeout={START_S}"]


def lose_node(job, node):
    agent = job.agents.pop(node)
    for number, pid in product((signal.SIGSTOP, signal.SIGKILL), [agent.pid, *descendants_of(agent.pid)]):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    agent.wait(START_S)


def rounds_of(job):
    """Return what each rank of each round has reported just before `pretrain()`."""
    ready = {each["pid"]: each for each in reports(job, "ready")}
    by_rank = [[each for each in reports(job, "begin") if each["rank"] == rank] for rank in (0, 1)]
    return [[ready[each["pid"]] for each in ranks] for ranks in zip(*by_rank, strict=True)]


def test_each_restart_starts_its_processes_once_and_finds_megatron_imported(launch, environment, tmp_path):
    plain = train_with_torchrun(tmp_path / "plain", environment)
    job = launch(
        "",
        launcher=options_of_node,
        command=[*RECIPE, "++ft.enable_ft_package=True", *(f"--event={each}" for each in EVENTS)],
        env=environment,
        nodes=NODES,
        node_env={node: visible_gpus(index, 1) for index, node in enumerate(NODES)},
        popen=BridgePopen,
    )
    job.home = job.folder
    job.wait_for(lambda: all((job.home / each).exists() for each in EVENTS), "the held ranks", 2 * START_S)
    lose_node(job, "n1")
    (job.home / "release:12").touch()
    assert job.wait_end(START_S) == 0, job.output()

    rounds = rounds_of(job)
    # An exception moves no rank. A killed rank leaves its node, which then replaces the lost one.
    nodes = [[each["node"] for each in ranks] for ranks in rounds]
    assert nodes == [["n0", "n1"], ["n0", "n1"], ["n2", "n1"], ["n2", "n0"]]
    for index, ranks in enumerate(rounds):
        assert [each["rank"] for each in ranks] == [0, 1]
        assert [each["is_preloaded"] for each in ranks] == [index > 0] * 2
    # Besides the ranks, only the first spare and the killed rank's replacement have run the script.
    assert len(reports(job, "ready")) <= 2 * len(rounds) + 2
    # The spares have started together with the survivors. A later start would be on the console.
    assert len(job.log("program")) == 2
    assert not any("PROGRAM" in job.output(name) for name in NODES)

    assert {each["is_expandable"] for each in reports(job, "begin")} == {reports(plain, "begin")[0]["is_expandable"]}
    assert weights(job) == weights(plain)

"""A Bridge job with the README's settings sits out a stall of the file system that holds all of its files."""

import shutil
import time
from contextlib import closing

import pytest

from ...faults.shared_mount import SharedMount
from .conftest import HERE
from .jobs import DEADLINE_S, options, processes, resumed_from, weights
from .test_installed_bridge import NODES, README_LINE
from .test_replication_alone import private_directory_of

# A stalled mount also blocks the `mkfs` of other tests, so this test runs alone.
pytestmark = [pytest.mark.fault, pytest.mark.release, pytest.mark.alone, pytest.mark.gpus(3), pytest.mark.timeout(1800)]

STALL_S = 480
STEPS = 20


@pytest.fixture
def mount(tmp_path):
    """The directory of the first job of `launch`. The state of the stub drivers stays outside."""
    (tmp_path / "job0").mkdir()
    with closing(SharedMount(tmp_path / "job0")) as mount, mount.in_place():
        yield mount


def options_of_node(index):
    return [f"--nnodes={len(NODES)}", f"--node-rank={index}", "--run-dir=run", *README_LINE, "--"]


def reads_in_every_step(home):
    """Return faults that have happened already, so that each step only looks up a file, as a data loader does."""
    faults = [f"hold:{rank}:{step}" for rank in (0, 1) for step in range(1, STEPS + 1)]
    for fault in faults:
        (home / fault).touch()
    return faults


@pytest.mark.parametrize("blocks_in", ["step", "save"])
def test_a_stall_of_eight_minutes_costs_no_restart(mount, pretrain, undisturbed, blocks_in):
    home = mount.files
    script = shutil.copy(HERE / "tiny_bridge.py", home)
    faults = reads_in_every_step(home) if blocks_in == "step" else []
    given = options("dp", faults) | {"step_s": 1.0}
    with private_directory_of(home):
        job = pretrain(given, script=script, home=home.name, nproc=1, nodes=NODES, launcher=options_of_node)
        job.wait_log("checkpoint", deadline_s=DEADLINE_S)
        with mount.stalled():
            time.sleep(STALL_S)  # the fault itself
        assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert job.log("journal"), "the controller has not noticed the stall"
    if blocks_in == "step":  # the timeout of a save is longer than the stall
        assert len(job.log("file_system")) == 2, "the wait begins and ends"
    assert (resumed_from(job), processes(job)) == ([0], 2)
    assert job.log("node_lost") == job.log("fault") == []
    assert job.endpoint()["incarnation"] == 1
    assert (home / "checkpoints/latest_checkpointed_iteration.txt").read_text().strip() == str(STEPS)
    assert weights(job) == undisturbed()

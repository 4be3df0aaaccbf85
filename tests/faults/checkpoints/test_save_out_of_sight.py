"""`save` is not where the job expects it: on one node of a DDP training, or after a requeue."""

import os
import signal

import pytest

from ...mentions import Mentions
from ...warm import run_warm
from ..cluster import reserves
from ..harness import PERDURE
from ..processes import kill_all_with
from .test_replication_alone import TRAINER as ENDLESS
from .test_unwritable_node import TRAINER, steps_of

pytestmark = pytest.mark.fault

UNSHARED = TRAINER.replace('"-o", "remount,bind,ro", SHARED])', '"-t", "tmpfs", "none", SHARED]); break')


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for mount namespaces")
@pytest.mark.parametrize("node", ["n1", pytest.param("n0", marks=pytest.mark.release)])
def test_a_spare_replaces_a_node_that_sees_another_directory(launch, tmp_path, node):
    shared = tmp_path / "shared"
    shared.mkdir()
    job = launch(
        UNSHARED,
        nodes=("n0", "n1", "n2"),
        nproc=1,
        prefix=["unshare", "--mount"],
        env={"SHARED": str(shared), "BROKEN_NODE": node, "BROKEN_STEP": "6"},
        active_world_size=2,
        save=shared / "save",
        save_interval=2,
        standby_interval=1,  # the odd node then writes its shard of the last step to the wrong directory
    )
    job.wait_for(lambda: reserves(job) == {"n2/0"}, "the hot spare")
    job.set_flag("spare is ready")
    assert job.wait_end() == 0
    assert [line["node"] for line in job.log("unwritable_node")] == [node]
    assert {event.more["is_exact"] for event in job.events("finished")} == {True}
    assert max(steps_of(job, 0)) <= min(steps_of(job, 1))
    assert (shared / "save" / "latest_checkpointed_iteration.txt").read_text().strip() == "24"
    assert not list(shared.glob("save/.perdure-marker-*"))


def warn(job):
    job.signal_agent(signal.SIGUSR1)
    assert job.wait_end() == 75


def stop_for_requeue(job):
    assert run_warm([PERDURE, "stop", "--requeue", "--run-dir", job.run_dir], torch=False).returncode == 0
    assert job.wait_end() == 75


def kill(job):
    job.wait_for(lambda: '"committed"' in (job.run_dir / "retries.json").read_text(), "the stored counts")
    kill_all_with(job.mark)
    job.wait_end()


@pytest.mark.parametrize("end", [pytest.param(warn, marks=pytest.mark.release), stop_for_requeue, kill])
def test_a_requeued_job_waits_for_its_save_and_does_not_create_it(launch, tmp_path, end):
    save = tmp_path / "save"
    job = launch(ENDLESS, nproc=1, save=save, save_interval=5, most_recent_k=2)
    job.wait_log("checkpoint")
    end(job)
    step = int((save / "latest_checkpointed_iteration.txt").read_text())
    begun = {int(each.stem.partition("_")[2]) for each in (*save.glob("iter_*"), *save.glob("saving_*"))}
    save.rename(tmp_path / "unmounted")
    job.start()
    assert job.wait_log("training", "waiting")["text"] == Mentions("committed step", str(save))
    assert not save.exists()
    (tmp_path / "unmounted").rename(save)
    assert job.finish() == 0
    first, resumed = (event.more["step"] for event in job.events("resumed"))
    assert first == 0
    # The next attempt commits a later checkpoint if the kill came between its write and its commit.
    assert resumed in begun
    assert resumed >= step if end is kill else resumed == step

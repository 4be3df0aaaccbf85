"""What a killed job has left in shared memory, as the user's next training sees it."""

import pytest

from ...checkpoint_io.directory.test_private_listing import leave_checkpoint
from ...cli.checkpoint_directories import published
from ...mentions import Mentions
from .test_replication_alone import TRAINER, assert_exact_end, await_replicas, kill_job, replicated_step
from .test_replication_alone import private as private
from .test_replication_alone import start as start

pytestmark = pytest.mark.fault


def test_another_training_names_the_directory_and_leaves_it(start, launch, private, tmp_path):
    first = start()
    await_replicas(first, private)
    kill_job(first)
    second = launch(TRAINER, nproc=2, save=tmp_path / "other")
    second.wait_round(0, "resumed")
    assert_exact_end(second)
    (line,) = second.log("leftover_tier")
    assert line["text"] == Mentions(str(private), str(tmp_path / "save"), "rm -rf")
    assert replicated_step(private)


def test_another_training_deletes_the_directory_if_its_save_is_as_new(launch, private, tmp_path):
    published(tmp_path / "save", 8)
    leave_checkpoint(private, tmp_path / "save")
    job = launch(TRAINER, nproc=2, save=tmp_path / "other")
    job.wait_round(0, "resumed")
    assert not private.exists()
    assert_exact_end(job)
    assert not any(str(private) in line["text"] for line in job.log("leftover_tier"))

"""A job that ends between two durable checkpoints continues from its local one, on nodes that never had it."""

import shutil
import signal

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..cluster import lose_node
from .test_local_tier import FIRST, STANDS, assert_resumed, train, wait_committed, wait_replicated

pytestmark = pytest.mark.fault


def continue_elsewhere(launch, folder, **options):
    shutil.rmtree(folder / "local")
    job = train(launch, folder, **options)
    assert_resumed(job, 0, FIRST, local=False)
    assert job.finish() == 0


@pytest.mark.smoke
def test_a_node_is_lost_without_a_spare(launch, tmp_path):
    options = {"nodes": ("n0", "n1"), "nproc": 1, "replication": 1, "min_world_size": 2, "replacement_timeout": 0}
    job = train(launch, tmp_path, most_recent_k=1, **options)
    wait_committed(job, 20)
    wait_replicated(job, FIRST, copies=2)
    lose_node(job, "n1")
    assert job.wait_end() == ExitCode.WORLD_TOO_SMALL
    assert sorted(path.name for path in (tmp_path / "saves").glob("iter_*")) == ["iter_0000020", "iter_0000025"]
    continue_elsewhere(launch, tmp_path, **options)


def test_a_job_is_stopped_during_its_set_up_after_a_fault(launch, tmp_path):
    source = STANDS.replace('begun["at"] = start', 'begun["at"] = start\n    if start:\n        wait_flag("never")')
    job = train(launch, tmp_path, source, nproc=2, non_persistent_local_ckpt_algo="atomic")
    wait_committed(job, 20)
    wait_replicated(job, FIRST)
    job.set_flag("go-0")
    assert_resumed(job, 1, FIRST)
    job.signal_all(signal.SIGTERM)
    assert job.wait_end() == ExitCode.TERMINATED
    assert job.wait_log("stopped")["step"] == FIRST
    continue_elsewhere(launch, tmp_path, nproc=2)

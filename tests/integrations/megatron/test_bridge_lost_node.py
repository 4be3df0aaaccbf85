"""Bridge loses a node with its disk, while a replication takes several steps."""

import pytest

from ...faults.slow_link import DEADLINE_S, JOB, replace_node, slow_link
from .jobs import options, resumed_from, weights

pytestmark = [pytest.mark.fault, pytest.mark.netns, pytest.mark.release, pytest.mark.gpus(4)]

BLOCKS = {"train": {"train_iters": 48}, "validation": {"eval_interval": 1000}}


def test_a_lost_node_costs_at_most_two_automatic_intervals(pretrain, undisturbed):
    checkpoint = {
        "save_interval": 1000,
        "async_save": True,
        "non_persistent_ckpt_type": "local",
        "non_persistent_local_ckpt_dir": "local",
        "non_persistent_save_interval": "auto",
        "replication": True,
        "replication_factor": 2,
    }
    given = options("tp-dp", checkpoint=checkpoint, **BLOCKS)
    with slow_link("3mbit"):
        job = pretrain(given, script="lost_node_job.py", **JOB)
        history = replace_node(job, job.home)
        assert job.wait_end(DEADLINE_S) == 0
    _, resumed = resumed_from(job)
    history.assert_two_intervals_at_most(resumed)
    assert weights(job) == undisturbed("tp-dp", **BLOCKS)

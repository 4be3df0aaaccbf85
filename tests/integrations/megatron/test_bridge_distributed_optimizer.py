"""Bridge's distributed optimizer, whose state is sharded over the data-parallel ranks."""

import pytest

from .test_bridge import DEADLINE_S, options, resumed_from, weights, whole_matrix

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge"), whole_matrix]

DISTRIBUTED = {name: {"use_distributed_optimizer": True} for name in ("optimizer", "ddp")}
LOCAL = {
    "save_interval": 16, "non_persistent_ckpt_type": "local", "non_persistent_save_interval": 4,
    "non_persistent_local_ckpt_dir": "local",
}  # fmt: skip


def test_both_kinds_of_checkpoints_resume_exactly(pretrain):
    undisturbed = pretrain(options(checkpoint={"save": None, "load": None}, **DISTRIBUTED), home="undisturbed")
    assert undisturbed.wait_end(DEADLINE_S) == 0
    for home, checkpoint in (("durable", {}), ("local", LOCAL)):
        job = pretrain(options("dp", ("raise:1:7", "kill:0:15"), checkpoint=checkpoint, **DISTRIBUTED), home=home)
        assert job.wait_end(DEADLINE_S) == 0
        assert resumed_from(job) == [0, 4, 12]
        assert weights(job) == weights(undisturbed)

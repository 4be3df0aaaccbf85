"""A restart trains with the job's first options and data, although the script now builds others."""

import pytest

from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, options, weights
from .writer_jobs import lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "edited_job.py"
FEW_STEPS = {"train_iters": 6}
KEPT = "the job keeps the options that it began with"


def finished(job):
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


@pytest.mark.parametrize("writer", [{}, in_release(BRIDGES)], ids=["perdure", "megatron"])
def test_a_replaced_rank_of_bridge_trains_like_the_surviving_one(pretrain, plain, writer):
    checkpoint = writer | {"async_save": False}
    given = options("dp", ("kill:1:6",), train=FEW_STEPS, inprocess_restart=IN_PROCESS, checkpoint=checkpoint)
    job = finished(pretrain(given, script=SCRIPT))
    [line] = lines(job, KEPT)
    for difference in ("optimizer.lr = 0.5 instead of 0.001", "global_batch_size = 8 instead of 4", "dataset.blend"):
        assert difference in line
    assert not lines(job, "the training data has changed")
    undisturbed = options("dp", train=FEW_STEPS, checkpoint={"save": None, "load": None})
    assert weights(job) == weights(plain(undisturbed, script=SCRIPT))


def test_megatron_lm_keeps_its_arguments(pretrain, plain):
    arguments = "--train-iters 6"
    given = {"arguments": f"{arguments} --save checkpoints --save-interval 2", "faults": ["kill:0:4"]}
    job = finished(pretrain(given, script=SCRIPT, nproc=1))
    [line] = lines(job, KEPT)
    assert "args.lr = 0.5 instead of 0.001" in line
    assert weights(job) == weights(plain({"arguments": arguments}, script=SCRIPT, nproc=1))

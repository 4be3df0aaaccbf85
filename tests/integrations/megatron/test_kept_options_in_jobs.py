"""A restart trains with the job's first options and data, although the script now builds others."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, options, resumed_from, weights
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


@pytest.mark.parametrize("old", [False, in_release("0.6"), in_release("0.7")])
def test_megatron_lm_keeps_its_arguments(pretrain, plain, old):
    arguments = "--train-iters 5 --micro-batch-size 4"
    given = {"arguments": f"{arguments} --save checkpoints --save-interval 2", "faults": ["kill:0:4"]}
    job = finished(pretrain(given, script=SCRIPT, nproc=1, old=old))
    [line] = lines(job, KEPT)
    assert "args.lr = 0.5 instead of 0.001" in line
    assert "vocab" not in line
    assert weights(job) == weights(plain({"arguments": arguments}, script=SCRIPT, nproc=1, old=old))


@pytest.mark.release
def test_a_job_continues_exactly_with_staged_data(pretrain, plain):
    given = options("dp", ("kill:1:6",), train=FEW_STEPS, inprocess_restart=IN_PROCESS)
    job = finished(pretrain(given | {"moves_data": "corpus"}, script=SCRIPT))
    assert lines(job, "the job's data has moved")
    assert not lines(job, "the training data has changed")
    undisturbed = options("dp", train=FEW_STEPS, checkpoint={"save": None, "load": None})
    assert weights(job) == weights(plain(undisturbed, script=SCRIPT))


@pytest.mark.release
def test_a_job_whose_data_is_gone_ends_before_a_step(pretrain):
    job = pretrain(options("dp", ("kill:1:2",), train=FEW_STEPS) | {"moves_data": "other"}, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == ExitCode.STATE_MISMATCH, job.output()[-6000:]
    assert "data paths no longer exist" in job.reason()
    assert resumed_from(job) == [0]

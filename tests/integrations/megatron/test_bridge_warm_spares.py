"""A warm spare of Megatron takes over, and the training ends with the bits of a run without perdure."""

import pytest

from .jobs import DEADLINE_S, SHORT, options, reports, weights
from .test_commands_in_jobs import release

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge"), pytest.mark.gpus(3)]

FAULTS = ["hold:0:3", "kill:0:6"]
SETTINGS = {"nproc": 3, "granularity": "rank", "warm_spares": True, "recovery_timeout": 60}


def take_over(job):
    line = job.wait_log("warm_up", deadline_s=DEADLINE_S)
    assert "the spare is warm after" in line["text"], job.output()[-6000:]
    assert len(reports(job, "begin")) == 2, "the warm-up has written no report"
    release(job, 3)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    (recovery,) = job.log("recovered")
    assert f"{line['slot']} takes rank 0" in recovery["text"]
    return weights(job)


def test_bridge_with_its_in_process_restart(pretrain, undisturbed):
    restart = {"enabled": True, "active_world_size": 2, "granularity": "rank"}
    restart |= {"soft_timeout": 200, "hard_timeout": 210, "barrier_timeout": 300, "completion_timeout": 300}
    job = pretrain(options(faults=FAULTS, train=SHORT, inprocess_restart=restart), **SETTINGS)
    assert take_over(job) == undisturbed(train=SHORT)


@pytest.mark.release
def test_megatron_lm(pretrain, plain):
    script = "tiny_megatron_lm.py"
    given = {"arguments": "--train-iters 8 --save checkpoints --load checkpoints --save-interval 4", "faults": FAULTS}
    job = pretrain(given, script=script, active_world_size=2, **SETTINGS)
    assert take_over(job) == weights(plain({"arguments": "--train-iters 8"}, script=script))

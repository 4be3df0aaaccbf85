"""The timeouts of Megatron's configuration interrupt no healthy work, however long it takes."""

import pytest

from .jobs import DEADLINE_S, logged, options, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

RESTART = {"enabled": True, "soft_timeout": 10.0}
WORK = {"work_s": 13}
BLOCKS = {"train": {"train_iters": 5}, "validation": {"eval_iters": 0}, "inprocess_restart": RESTART}


def test_a_long_microbatch_with_a_waiting_stage_and_a_long_export_are_no_hang(pretrain):
    job = pretrain(options("pp", **BLOCKS) | WORK, script="slow_job.py")
    assert job.wait_end(DEADLINE_S) == 0
    assert (job.home / "worked").exists()
    assert not job.log("hang")
    assert resumed_from(job) == [0]


@pytest.mark.release
def test_with_sections_the_soft_timeout_interrupts_only_a_blocked_step(pretrain):
    given = options("dp", ["hang:1:5"], ft={"enable_ft_package": True}, **BLOCKS)
    job = pretrain(given | WORK, script="slow_job.py")
    assert job.wait_end(DEADLINE_S) == 0
    (hang,) = logged(job, "hang")
    assert hang.startswith("rank 1 ")
    assert "(soft_timeout=10)" in hang
    assert resumed_from(job) == [0, 4]


@pytest.mark.release
def test_megatron_lm_has_the_same_rule(pretrain):
    job = pretrain({"arguments": "--train-iters 4"} | WORK, script="slow_job.py", soft_timeout=10)
    assert job.wait_end(DEADLINE_S) == 0
    assert (job.home / "worked").exists()
    assert not job.log("hang")
    assert resumed_from(job) == [0]

"""A fault and a preemption in Bridge's evaluations, with perdure's writer."""

import signal

import pytest

from .jobs import DEADLINE_S, options, resumed_from, tracked_step

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


def test_a_fault_costs_one_step_and_a_preemption_lets_the_evaluation_finish(pretrain):
    faults = ("raise_in_evaluation:0:3", "preempt_in_evaluation:0:6")
    given = options("dp", faults, validation={"eval_interval": 3}, checkpoint={"save_interval": 100})
    job = pretrain(given, nproc=1, script="evaluation_job.py", standby_interval="off")
    assert job.wait_end(DEADLINE_S) == 128 + signal.SIGTERM, job.output()[-6000:]
    assert resumed_from(job) == [0, 2]
    assert tracked_step(job) == 6, job.output()[-6000:]

"""Faults and stops in an evaluation that lies between a step's update and its boundary."""

import signal

import pytest

from ...mentions import Mentions

pytestmark = pytest.mark.fault


def test_a_stop_interrupts_the_ranks_only_after_the_last_one_has_left_its_evaluation(launch, tmp_path):
    source = """
        import torch, torch.distributed as dist

        @perdure.resilient
        def train(round):
            dist.init_process_group("gloo")
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            for step, _ in round.steps(9, model=model, optimizer=optimizer):
                if step == 4:
                    emit("holds", round)
                    wait_flag("never")
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                if (step, round.rank) == (3, 0):
                    emit("holds", round)
                    wait_flag("evaluated")

        train()
        """
    job = launch(source, nproc=2, save=tmp_path / "saves", preempt_time=70)  # leaves 6 s for an answer
    job.wait_round(0, "holds")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_waits", "rank 0 could not save a finished step")
    job.set_flag("evaluated")
    assert job.wait_end() == 128 + signal.SIGTERM
    assert [line["step"] for line in job.log("rescue")] == [3], job.output()
    assert [line["step"] for line in job.log("checkpoint")] == [3]


EVALUATES_ON_ONE_RANK = """
import torch, torch.distributed as dist

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loop = round.steps(8, model=model, optimizer=optimizer)
    emit("resumed", round, step=loop.step)
    for step, _ in loop:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 3 == 0 and round.rank == 1:
            with loop.evaluating():
                if (round.index, step) == (0, 6):
                    wait_flag("fail")
                    raise OSError("injected")

train()
"""


def test_a_fault_in_an_expected_evaluation_costs_one_step(launch, tmp_path):
    job = launch(EVALUATES_ON_ONE_RANK, nproc=2, save=tmp_path / "saves")
    assert job.wait_log("checkpoint", "a precaution")["step"] == 5
    job.set_flag("fail")
    assert job.wait_end() == 0, job.output()
    assert [event.more["step"] for event in job.events("resumed", rank=0)] == [0, 5]
    assert [path.name for path in (tmp_path / "saves").glob("iter_*")] == ["iter_0000008"]


def test_a_job_whose_checkpoints_are_off_saves_no_precaution(launch, tmp_path):
    source = EVALUATES_ON_ONE_RANK.replace("(0, 6)", "None")
    job = launch(source, nproc=2, save=tmp_path / "saves", save_interval="off")
    assert job.wait_end() == 0, job.output()
    assert [line["step"] for line in job.log("checkpoint")] == [8]


EVALUATES_AFTER_THE_FIRST_STEP = """
import torch

@perdure.resilient
def train(round):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step, _ in round.steps(9, model=model, optimizer=optimizer):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if round.index == 0:
            raise OSError("injected")
        emit("evaluates", round)
        wait_flag("evaluated")

train()
"""


def test_a_fault_and_a_stop_in_the_evaluation_after_the_first_step(launch, tmp_path):
    job = launch(EVALUATES_AFTER_THE_FIRST_STEP, nproc=1, save=tmp_path / "saves", preempt_time=200)
    job.wait_round(1, "evaluates")
    job.wait_log("recovered")
    job.signal_agent(signal.SIGTERM)
    assert job.wait_log("stop_step")["text"].startswith("all ranks stop after step 1, or as soon")
    job.set_flag("evaluated")
    assert job.wait_end() == 128 + signal.SIGTERM
    assert [line["step"] for line in job.log("checkpoint")] == [1]
    (line,) = job.log("no_rescue")
    assert line["reason"] == Mentions("rank 0", "update of step 1", "not finished")

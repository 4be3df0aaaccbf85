"""Faults and stops in an evaluation that lies between a step's update and its boundary."""

import signal

import pytest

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
    job = launch(source, nproc=2, save=tmp_path / "saves", preempt_time=36)
    job.wait_round(0, "holds")
    job.wait_log("running")
    job.agents["n0"].send_signal(signal.SIGTERM)
    job.wait_log("stop_waits", "rank 0 could not save a finished step")
    job.set_flag("evaluated")
    assert job.wait_end() == 128 + signal.SIGTERM
    assert [line["step"] for line in job.log("rescue")] == [3], job.output()
    assert [line["step"] for line in job.log("checkpoint")] == [3]

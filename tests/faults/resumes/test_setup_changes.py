"""Each way into perdure applies a set-up's changes once, and keeps the script's caches and counters."""

import re

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
    import argparse, torch

    micro_batches, attempts, data, faults = 8, 0, None, [7, 3]

    def set_up(args):
        global micro_batches, attempts, data
        attempts += 1
        micro_batches //= 2
        args.lr *= 2
        if data is None:
            data = torch.ones(4)
            emit("loaded")
        model = torch.nn.Linear(4, 1)
        return model, torch.optim.SGD(model.parameters(), lr=args.lr)

    def step(number, args, model, optimizer):
        optimizer.zero_grad()
        model(data).sum().backward()
        optimizer.step()
        emit("step", values=[micro_batches, args.lr], attempts=attempts)
        if faults and number == faults[-1]:
            raise OSError(f"a fault in step {faults.pop()}")
"""
WAYS = {
    "steps": """
    @perdure.resilient
    def train(round, args):
        model, optimizer = set_up(args)
        for number, _ in round.steps(9, model=model, optimizer=optimizer):
            step(number, args, model, optimizer)
    """,
    "wrapper": """
    import perdure.inprocess

    @perdure.inprocess.Wrapper()
    def train(args):
        model, optimizer = set_up(args)
        for number in range(1, 10):
            step(number, args, model, optimizer)
    """,
    "framework": """
    from perdure.worker_runtime.training.boundary.training import resilient_main

    def main(round, args):
        model, optimizer = set_up(args)
        for number in range(1, 10):
            round.ping(number)
            step(number, args, model, optimizer)

    train = resilient_main(main, {}, "a framework", lambda training: None)
    """,
}


@pytest.mark.parametrize("way", WAYS)
def test_options_are_scaled_once(launch, way):
    job = launch(TRAINER + WAYS[way] + "\n    train(argparse.Namespace(lr=0.25))", nproc=1)
    assert job.wait_end() == 0, job.output()
    steps = [event.more for event in job.events("step")]
    assert {tuple(step["values"]) for step in steps} == {(4, 0.5)}
    assert {step["attempts"] for step in steps} == {1, 2, 3}
    assert len(job.events("loaded")) == 1
    assert not re.search(r"WARN.*args\.lr", job.output())


def test_data_that_set_up_changes_in_place_needs_a_new_process(launch):
    """A seed that counts from 0 is found in the same set-up."""
    source = """
        import torch

        data, seed = torch.full((100,), 8.0), 0

        @perdure.resilient
        def train(round):
            global seed
            seed += 1
            torch.manual_seed(seed)
            data.div_(2)
            round.ping(round.index + 1)
            emit("trains", values=[seed, data[0].item()])
            if round.index == 0:
                raise OSError("a passing fault")

        train()
    """
    job = launch(source, nproc=1, respawn=False)
    code = job.wait_end()
    assert "its set-up changes data, and the first value cannot be put back" in job.output()
    values = [event.more["values"] for event in job.events("trains")]
    assert "set-up has changed data, seed a second time" in job.output()
    assert (code, values) == (0, [[1, 4], [1, 4]])


def test_a_doubt_does_not_end_a_job_whose_process_cannot_be_replaced(launch):
    source = """
        import torch

        @perdure.resilient
        def prepare(round):
            return torch.ones(8)

        @perdure.resilient
        def train(round, scratch):
            scratch.fill_(round.index + 2)
            round.ping(round.index + 1)
            if round.index < 2:
                raise OSError("a passing fault")

        train(prepare())
    """
    job = launch(source, nproc=1)
    assert job.wait_end() == 0, job.output()
    assert re.search(r"may not be exact.*scratch", job.output()), job.output()

"""A process that keeps the models of earlier rounds alive is replaced, and no other process is."""

import re

import pytest

pytestmark = pytest.mark.fault

TRAINER = """
    import functools, torch

    def build():
        return torch.nn.Linear(2048, 2048)

    kept, outside, cached = [], build(), functools.cache(build)

    @perdure.resilient
    def train(round):
        print(f"rank {round.rank} round {round.index} pid {os.getpid()}", flush=True)
        model = build()
        if round.rank == 0:
            kept.append(model(torch.ones(2048)).sum())
        else:
            model.cycle = [model]
            optimizer = torch.optim.SGD([*outside.parameters(), *cached().parameters()])
        torch.distributed.init_process_group("gloo")
        torch.distributed.barrier()
        round.ping(round.index + 1)
        if round.index < 3 and round.rank == 1:
            raise OSError(f"fault {round.index}")
        torch.distributed.barrier()

    train()
"""


def test_only_a_process_whose_old_models_add_up_is_replaced(launch):
    """Rank 0 stores a loss. Rank 1 has a model from outside the function, a cached one, and one in a cycle."""
    job = launch(TRAINER, nproc=2, torch=True)
    assert job.wait_end() == 0, job.output()
    leaking, other = (re.findall(rf"rank {rank} round \d+ pid (\d+)", job.output()) for rank in (0, 1))
    assert len(other) == 4
    assert len(set(other)) == 1
    assert leaking[0] == leaking[1] != leaking[2] == leaking[3]
    assert "is replaced: it keeps the models of 2 earlier rounds alive (" in job.output()

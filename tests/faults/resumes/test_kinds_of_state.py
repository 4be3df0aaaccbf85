"""Jobs whose state has options, plain objects, tensor subclasses and a partitioned optimizer, or cannot be saved."""

HEAD = """
import argparse, os, types, perdure, torch, torch.distributed as dist
from trainer_kit import emit
"""

MIXED = """
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing._internal.two_tensor import TwoTensor

def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    pair = TwoTensor(torch.zeros(2), torch.ones(2))
    return perdure.exact_state(
        model=model,
        optimizer=ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.1),
        helper=types.SimpleNamespace(model=model, pair=pair),
        args=argparse.Namespace(steps=int(os.environ["STEPS"]), total=0.0),
    )

def update(model, optimizer, helper, args, perdure):
    optimizer.zero_grad()
    helper.model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    optimizer.param_groups[0]["lr"] *= 0.9
    helper.pair.b.mul_(2)
    args.total += model[0].bias.sum().item() + helper.pair.b.sum().item()

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    state, calm = build(), build()
    done = round.checkpointer.restore(dict(state)) or 0
    for step in range(done + 1, state["args"].steps + 1):
        dist.barrier()
        if (round.index, round.rank, step) == (0, 1, 4):
            raise OSError("a passing error")
        with round.update(step, state):
            update(**state)
        round.ping(step)
    round.checkpointer.save(step, state, last=True)
    for _ in range(calm["args"].steps):
        update(**calm)
    emit("result", round, outcome=[done, state["args"] == calm["args"]])
train()
"""

UNSAVABLE = """
@perdure.resilient
def train(round):
    model = torch.nn.Embedding(4, 2, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    round.checkpointer.restore({"model": model, "optimizer": optimizer})
    for step in range(1, 100):
        emit("step", round)
        model(torch.tensor([1])).sum().backward()
        optimizer.step()
        optimizer.state[model.weight]["rows"] = torch.eye(4).to_sparse_csr()
        round.ping(step)
train()
"""


def test_a_rescue_and_a_launch_with_more_steps_are_exact(launch, tmp_path):
    for steps, resumed in ((5, 3), (8, 5)):
        job = launch(HEAD + MIXED, nproc=2, torch=True, save=tmp_path / "save", env={"STEPS": str(steps)})
        assert job.wait_end(200) == 0
        assert [each.more["outcome"] for each in job.events("result")] == [[resumed, True]] * 2


def test_state_that_cannot_be_saved_ends_the_job_in_its_first_step(launch, tmp_path):
    job = launch(HEAD + UNSAVABLE, nproc=1, torch=True, save=tmp_path / "save", save_interval=1000)
    assert job.wait_end(200) == 97
    assert len(job.events("step")) == 1

"""Two ranks whose updates run no optimizer hook keep their standby checkpoints, and the log names the lost rescues."""

import pytest

from ..faults.rescue_results import assert_same_bits
from ..suites import in_release

pytestmark = pytest.mark.fault

TRAINER = """
import torch, torch.distributed as dist
from perdure.checkpoint_io.saving import measurements, standby_interval
from trainer_kit import has_flag, set_flag

measurements.Measurements.wanted_steps = lambda self: 3
standby_interval.Agreement.has_elapsed = lambda self, step, interval: step >= self.tried_step + 3

def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 16).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    inputs = torch.ones(4, 16, device="cuda")

    def update():
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    return model, optimizer, update

@perdure.resilient
def train(round):
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl")
    torch.cuda.set_stream(torch.cuda.Stream())
    model, optimizer, update = build()
    graph = None
    loop = round.steps(24, model=model, optimizer=optimizer)
    emit("resumed", round, step=loop.step)
    for calls, (step, _) in enumerate(loop):
        if (step, round.rank) == (21, 1) and not has_flag("killed"):
            set_flag("killed")
            os.kill(os.getpid(), signal.SIGKILL)
        if eval(IS_EAGER):
            update()
            continue
        if graph is None or eval(CAPTURES_AGAIN):
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph):
                update()
        graph.replay()
    reference, _, update = build()
    for _ in range(24):
        update()
    emit("finished", round, digest=str(model.bias.tolist()), reference=str(reference.bias.tolist()))

train()
"""


def train(launch, folder, is_eager, captures_again="False"):
    values = f"IS_EAGER, CAPTURES_AGAIN = {is_eager, captures_again}"
    return launch(values + TRAINER, save=folder / "save", save_interval=500)


@pytest.mark.release
def test_a_rank_that_captures_alone_enters_no_collective(launch_on_gpus, tmp_path):
    job = train(launch_on_gpus, tmp_path, "calls < 7", captures_again="(step, round.rank, round.index) == (9, 0, 0)")
    assert_same_bits(job)
    assert len(job.events("resumed", rank=0)) == 2


@pytest.mark.parametrize("is_eager", ["calls < 7", in_release("calls < 7 or step % 2")])
def test_a_kill_loses_no_more_than_the_interval(launch_on_gpus, tmp_path, is_eager):
    job = train(launch_on_gpus, tmp_path, is_eager)
    assert_same_bits(job)
    assert job.events("resumed", rank=0)[1].more["step"] >= 17
    assert any("CUDA graph" in line["text"] for line in job.log("at_risk"))

"""The vote through the store with NCCL, where a rank waits for its GPU and not in a call of torch.distributed."""

import pytest

pytestmark = pytest.mark.fault

SCRIPT = """
import torch, torch.distributed as dist

def main():
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    rank = dist.get_rank()
    model = torch.nn.Linear(4, 4).to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, _ in perdure.steps(8, model=model, optimizer=optimizer):
        optimizer.zero_grad()
        if (step, rank) == (3, 1):
            torch.cuda._sleep(4_000_000_000)
        if step in (3, 6):
            dist.all_reduce(model.weight.data.div_(2))
        if step == 6:
            model.weight.sum().item()
        model(torch.randn(2, 4, device=device)).square().mean().backward()
        if (step, rank) != (5, 1):
            optimizer.step()

main()
"""


@pytest.mark.parametrize("recorder", ["2000", pytest.param("0", marks=pytest.mark.release)])
def test_a_slow_gpu_is_waited_for_and_a_rank_that_waits_on_its_gpu_is_not(launch_on_gpus, tmp_path, recorder):
    options = {"save": tmp_path / "saves", "save_interval": 1, "async_save": False, "max_restarts": 0}
    job = launch_on_gpus(SCRIPT, framework="loop", env={"TORCH_FR_BUFFER_SIZE": recorder}, **options)
    assert job.wait_end() == 0, job.output()
    saved = sorted(int(path.name.removeprefix("iter_")) for path in (tmp_path / "saves").glob("iter_*"))
    assert saved == [1, 2, 3, 4, 6, 7, 8]

"""Only a script that is made for other sizes goes on by default when it has lost a rank for good."""

import pytest

from perdure.protocol.exit_codes import ExitCode

LOOP = """
import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
data = torch.ones(100, 1)
loader = torch.utils.data.DataLoader(data, 1, sampler=torch.utils.data.DistributedSampler(data))
state = {{"loader": loader, "model": model, "optimizer": optimizer}}
for step, batches in perdure.steps(6, accumulate=1, keep_global_batch={keeps}, **state):
    if step == 4 and torch.distributed.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    for batch in batches:
        (model(batch).sum() / len(batches)).backward()
    optimizer.step()
    print("SAMPLES", len(batches) * torch.distributed.get_world_size(), flush=True)
"""

WRAPPED = """
import perdure.inprocess as inprocess

@inprocess.Wrapper()
def train():
    if os.environ["RANK"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)

train()
"""

pytestmark = pytest.mark.fault


@pytest.mark.parametrize(("keeps", "code"), [(True, 0), (None, ExitCode.WORLD_TOO_SMALL)])
def test_a_loop_shrinks_only_if_it_keeps_its_global_batch(launch, tmp_path, keeps, code):
    saves = {"save": tmp_path / "save", "save_interval": 2}
    job = launch(LOOP.format(keeps=keeps), head="import os, signal, perdure\n", nproc=2, respawn=False, **saves)
    assert job.wait_end() == code, job.output()
    assert "SAMPLES 2" in job.output()
    assert "SAMPLES 1" not in job.output()
    assert len(job.log("smaller_world")) == (code == 0)


def test_a_wrapped_function_shrinks_as_under_nvrx(launch):
    job = launch(WRAPPED, nproc=2, respawn=False)
    assert job.wait_end() == 0, job.output()
    assert "inprocess.Wrapper" in job.log("smaller_world")[0]["text"]

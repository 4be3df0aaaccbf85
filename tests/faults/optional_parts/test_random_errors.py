"""An error at a random place of an optional part changes no bit of a job, which names the part.

With those of tests/integrations/megatron/test_optional_parts.py, the release suite tries 200 places.
"""

import pytest

from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..part_sweep import RANKS, sweep

pytestmark = [pytest.mark.switches_off, pytest.mark.timeout(3600)]

HEAD = """
import hashlib, os
import torch, torch.distributed as dist
from torch import nn
import part_errors

os.chdir(os.environ["FAULTS_FOLDER"])
part_errors.arm()
torch.manual_seed(0)

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 160), nn.BatchNorm1d(160), nn.Dropout(0.1), nn.Linear(160, 160))
        self.calls = 0
        self.recent = []

    def forward(self, inputs, labels=None):
        loss = self.layers(inputs).square().mean()
        if self.training:
            self.calls += 1
            self.recent = [*self.recent[-2:], loss.detach()]
        return {"loss": loss * (1 + 1 / self.calls)}

def report(model):
    weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    with open(f"weights-{os.environ['RANK']}", "w") as file:
        file.write(hashlib.sha1(weights.numpy().tobytes()).hexdigest())

model = Model()
data = torch.randn(32, 4)
"""

LOOP = """
import perdure

dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
sampler = torch.utils.data.DistributedSampler(data)
loader = torch.utils.data.DataLoader(data, 4, sampler=sampler)
best = 1e9
for epoch, loader in perdure.epochs(3, loader=loader, model=model, optimizer=optimizer, best=best):
    sampler.set_epoch(epoch)
    total = 0.0
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch)["loss"]
        loss.backward()
        optimizer.step()
        total += loss.item()
    best = min(best, total)
report(model)
"""

TRAINER = """
import transformers

rows = [{"inputs": row, "labels": 0} for row in data]
args = transformers.TrainingArguments(
    "out", use_cpu=True, ddp_backend="gloo", max_steps=12, per_device_train_batch_size=4, eval_strategy="steps",
    eval_steps=4, save_strategy="no", prediction_loss_only=True, ddp_find_unused_parameters=False, disable_tqdm=True,
)
transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:4]).train()
report(model)
"""


def sweep_script(launch, tmp_path, source, places, **settings):
    def start(number, env):
        save = tmp_path / f"save{number}"
        return launch(source, head=HEAD, nproc=RANKS, env=env, save=save, save_interval=5, **settings)

    sweep(start, lambda job: [path.read_text() for path in sorted(job.folder.glob("weights-*"))], places)


@pytest.mark.parametrize("places", [8, in_release(136)])
def test_perdures_loop(launch, tmp_path, places):
    sweep_script(launch, tmp_path, LOOP, places)


@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("places", [2, in_release(43)])
def test_a_hugging_face_trainer(launch, tmp_path, monkeypatch, places):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    sweep_script(launch, tmp_path, TRAINER, places, framework="huggingface", standby_interval=2)

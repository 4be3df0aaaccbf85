"""A user's own mistakes in real jobs: what is retried, what is printed, and what is kept."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..harness import SCRIPT

pytestmark = pytest.mark.slow

PATIENT = {"head": SCRIPT, "torch": True, "barrier_timeout": 120, "termination_grace_time": 60}

LOOP = """
import torch, perdure

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(8, model=model, optimizer=optimizer):
    optimizer.zero_grad()
    if step == 6:
        print(stepp)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    print(f"rank {RANK} has trained", flush=True)
raise KeyError("accuracy")
"""


def test_a_typo_and_an_error_after_the_training_repeat_no_step(launch, tmp_path):
    settings = PATIENT | {"nproc": 2, "save": tmp_path / "saved", "save_interval": 2, "num_in_job_restarts": 3}
    for source, restarts, steps in ((LOOP, 1, 5), (LOOP.replace("stepp", "step"), 3, 3)):
        job = launch(source, **settings)
        assert job.wait_end(300) == ExitCode.NO_PROGRESS, job.output()
        assert len(job.log("recovered")) <= restarts
        assert job.output().count("rank 0 has trained") == steps, job.output()
        assert job.output().count("Traceback") == 1, job.output()
        assert "the same command continues" in job.reason()


HANDLED = """
import logging, sys, torch

try:
    import optional_kernels
except ImportError:
    logging.exception("using the plain kernels")
restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if restarts == 0:
    sys.exit(1)
if restarts == 1:
    try:
        raise ConnectionError("no answer")
    except OSError:
        sys.exit("the data server is down")
"""


def test_a_logged_traceback_is_not_the_root_cause(launch):
    job = launch(HANDLED, nproc=1, num_in_job_restarts=3, **PATIENT)
    assert job.wait_end(300) == 0, job.output()
    assert [line["message"] for line in job.log("fault")] == ["exited with code 1", "ConnectionError: no answer"]


@pytest.mark.cold
def test_a_logged_traceback_is_not_the_root_cause_before_torch_is_imported(launch):
    job = launch(HANDLED.replace(", torch", ""), head=SCRIPT, nproc=1, num_in_job_restarts=0)
    assert job.wait_end() != 0
    assert [line["message"] for line in job.log("fault")] == ["exited with code 1"]


LIGHTNING = """
import lightning, torch, perdure

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

@perdure.lightning.resilient
def main():
    trainer = lightning.Trainer(max_steps=2, accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(8, 4)))

main()
"""


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("(4, 4)", "(4, 5, bias=False)", "'layer.weight'"),
        in_release("self.parameters()", "[self.layer.bias]", "optimizer 0"),
    ],
)
@pytest.mark.xdist_group("integrations")
def test_lightning_with_a_changed_model_is_refused_in_the_first_round(launch, tmp_path, monkeypatch, old, new, named):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    settings = PATIENT | {"nproc": 1, "save": tmp_path / "saved", "save_interval": 2}
    assert launch(LIGHTNING, **settings).wait_end(300) == 0
    job = launch(LIGHTNING.replace(old, new), **settings)
    assert job.wait_end(300) == ExitCode.STATE_MISMATCH, job.output()
    assert named in job.reason()
    assert not job.log("recovered")

"""A loop accepts an object that holds an `Accelerator`, and saves the stateful objects that it finds only there."""

import pytest

from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..loop_scripts import Script

SOURCE = """
    from accelerate import Accelerator

    class Meter:
        def __init__(self, accelerator):
            self.accelerator, self.seen = accelerator, 0

    accelerator = Accelerator(cpu=True)
    model = nn.Linear(3, 1)
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
    loaders = DataLoader(DATA, 4), DataLoader(DATA, 10)
    model, optimizer, scheduler, loader, validation = accelerator.prepare(model, optimizer, scheduler, *loaders)
    meter = Meter(accelerator)
    state = {"model": model, "optimizer": optimizer, "meter": meter}
    for epoch, loader in perdure.epochs(2, loader=loader, **state):  # was: for epoch in range(2):
        for batch in loader:
            accelerator.backward(model(batch).square().mean())
            fault("seen", meter.seen)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            meter.seen += len(batch) * meter.accelerator.num_processes
    report(model, meter.seen, meter.accelerator is accelerator)
    """


@pytest.mark.fault
@pytest.mark.xdist_group("integrations")
def test_a_meter_with_an_accelerator_resumes_exactly(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    script = Script(launch, tmp_path, SOURCE)
    faults = {"seen 28": "raise"}
    assert script.run_job(faults) == script.run_alone(is_edited=False)
    script.assert_struck(faults)
    assert "NO_RESCUE" not in script.job.output()
    assert "may not be exact" not in script.job.output()

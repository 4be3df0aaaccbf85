"""The last line of a resumed job repeats the doubt about state that perdure has warned of."""

import pytest

from ..loop_scripts import Script

pytestmark = pytest.mark.fault

SOURCE = """
model = nn.Linear(3, 3)
optimizer = torch.optim.AdamW(model.parameters())
model.on_reset = []
on_reset = None
for step, _ in perdure.steps(12, model=model, optimizer=optimizer, on_reset=on_reset):
    if step == {changed_step}:
        {change}
    optimizer.zero_grad()
    model(DATA).square().mean().backward()
    optimizer.step()
    fault(step)
"""
CHANGES = {"variable": "on_reset = lambda: step", "attribute": "model.on_reset.append(lambda: step)"}
SETTINGS = {"nproc": 1, "save_interval": 4, "async_save": False, "standby_interval": "off", "rescue": "off"}


def last_line(script, faults, **settings):
    script.run_job(faults, **SETTINGS | settings)
    return script.job.log("ended")[-1]["text"]


@pytest.mark.parametrize("changed_step", [1, 7], ids=["before_the_resume", "after_it"])
@pytest.mark.parametrize("holder", CHANGES)
def test_equal_steps_do_not_clear_the_doubt(launch, tmp_path, holder, changed_step):
    script = Script(launch, tmp_path, SOURCE.format(change=CHANGES[holder], changed_step=changed_step))
    assert "may not be exact" in last_line(script, {"6": "raise"})
    assert script.job.log("resume_check")[0]["result"] == "verified"


def test_only_a_job_that_has_resumed_is_in_doubt(launch, tmp_path):
    script = Script(launch, tmp_path, SOURCE.format(change=CHANGES["attribute"], changed_step=1))
    assert "exact" not in last_line(script, {}, exit_interval=8)
    assert "may not be exact" in script.job.output()
    assert "may not be exact" in last_line(script, {})

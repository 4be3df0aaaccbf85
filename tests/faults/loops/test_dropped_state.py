"""A relaunch whose `load_state_dict` drops saved tensors trains on, but is no clean success."""

import json

import pytest

from ...mentions import Mentions
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

MOMENTUM = """
    class Momentum:
        def __init__(self, model):
            self.weights = {NAME: weight for name, weight in model.named_parameters()}
            self.velocity = {key: torch.zeros_like(weight) for key, weight in self.weights.items()}

        @torch.no_grad()
        def step(self):
            for key, weight in self.weights.items():
                weight.sub_(self.velocity[key].mul_(0.9).add_(weight.grad), alpha=0.05)
                weight.grad = None

        def state_dict(self):
            return dict(self.velocity)

        def load_state_dict(self, saved):
            self.velocity = {key: saved.get(key, each) for key, each in self.velocity.items()}

    model = nn.Linear(3, 3)
    momentum = Momentum(model)
    for step, _ in perdure.steps(6, model=model, momentum=momentum):  # was: for step in range(1, 7):
        model(torch.randn(4, 3)).square().mean().backward()
        momentum.step()
    report(model)
    """


@pytest.mark.not_exact
def test_the_last_line_and_the_verdict_name_the_object(launch, tmp_path):
    script = Script(launch, tmp_path, MOMENTUM.replace("NAME", "f'{name}-{os.getpid()}'"))
    assert script.run_job({}, exit_interval=4) == {}
    assert script.run_job({})
    [check] = script.job.log("resume_check")
    assert (check["result"], check["text"]) == ("not_exact", Mentions("dropped", "momentum", "same names"))
    [ended] = script.job.log("ended")
    assert (ended["level"], ended["text"]) == ("warning", Mentions("momentum", "not exact", "step 4"))
    verdict = json.loads((script.job.run_dir / "verdict.json").read_text())
    assert (verdict["exactness"]["inexact_step"], verdict["remarks"]["dropped_state"]) == (4, Mentions("momentum"))


@pytest.mark.release
def test_the_same_names_in_every_job_make_the_relaunch_exact(launch, tmp_path):
    script = Script(launch, tmp_path, MOMENTUM.replace("NAME", "name"))
    expected = script.run_alone(is_edited=False)
    assert script.run_job({}, exit_interval=4) == {}
    assert script.run_job({}) == expected

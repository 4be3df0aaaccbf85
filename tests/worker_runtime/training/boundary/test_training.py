"""The decorator that the adapters share, with a framework that is only a class."""

import pytest
import torch

from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.messages.agent_rank import Raised, Returned
from perdure.worker_runtime.training.boundary.reuse import InitialWeights

from ...harness import trainer

SOURCE = """
from perdure.worker_runtime.training.boundary.training import resilient_main

class Framework:
    def train(self): pass

original = Framework.train

def attach(training):
    training.patches.before(Framework, "train", training.begin_training)
    if training.round.index == 0:
        training.patches.before(Framework, "renamed", print)

@resilient_main(None, {"finalize": [lambda: print(Framework.train is original)]}, "Toy", attach)
def main(round, name):
    print(name, round.index, torch.rand(()).item())
    for _ in range(3 - round.index):
        Framework().train()

main("round")
"""


@pytest.mark.slow
def test_rounds_start_alike_and_what_cannot_be_resumed_is_refused():
    with trainer(SOURCE, torch=True) as rank:
        rank.start()
        assert "UnsupportedVersion: Framework has no attribute 'renamed'" in rank.expect(Raised).fault.message
        rank.start(1)
        assert "Toy is asked to train a second time" in rank.expect(Raised).fault.message
        rank.start(2)
        rank.expect(Returned)
        _, out, _ = rank.finish()
    number = out.split()[-1]
    assert out.splitlines() == ["True", f"round 1 {number}", "True", f"round 2 {number}"]
    assert "the job has no checkpoint directory" in rank.notes[0].text


EVALUATES = """
from perdure.worker_runtime.training.boundary.training import resilient_main

trainings = []

@resilient_main(None, {}, "Toy", trainings.append)
def main(round):
    training, counts = trainings[-1], [3]
    training.begin_steps(lambda: counts[-1])
    counts.append([3, 4, 5][round.index])
    with training.phases.saving() if round.index == 2 else training.phases.evaluating():
        raise ValueError("injected")

main()
"""


@pytest.mark.slow
def test_a_step_is_reported_before_its_evaluation_and_save():
    with trainer(EVALUATES, torch=True) as rank:
        for index, reported in enumerate([-1, 4, 5]):  # an evaluation before the first step belongs to the setup
            rank.start(index)
            assert rank.expect(TrainingPhase) == TrainingPhase(index, has_ended=False, step=3)
            assert rank.expect(Raised).fault.step == reported


def test_only_a_model_with_an_earlier_rounds_updates_is_refused():
    initial, model = InitialWeights(), torch.nn.Linear(2, 2)
    weights = {name: each.clone() for name, each in model.state_dict().items()}
    for each in (model, model, torch.nn.Linear(2, 2), torch.nn.LazyLinear(2)):
        initial.check(each)
    model.bias.data += 0.01
    with pytest.raises(ValueError, match=r"'bias' still has the updates.*inside the decorated function"):
        initial.check(model)
    model.load_state_dict(weights)
    initial.check(model)

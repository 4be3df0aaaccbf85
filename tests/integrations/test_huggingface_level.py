"""Which trainers are safe for perdure's exact checkpoints."""

from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.huggingface_level import further_state
from perdure.protocol.patching.patches import Patches

HEAD = """
class Trainer:
    def train(self): ...
    def _save_checkpoint(self): ...
    def _load_optimizer_and_scheduler(self): ...

class Own(Trainer):
"""


def sign(body="    pass", callbacks=(), **args):
    names = {"torch": torch, "__name__": "script"}
    exec(HEAD + body, names)
    Patches().before(names["Own"], "train", print)  # as --framework does, whether or not the class defines it
    trainer = names["Own"]()
    trainer.args = SimpleNamespace(**{"gradient_accumulation_steps": 1} | args)
    trainer.callback_handler = SimpleNamespace(callbacks=callbacks)
    return further_state(trainer, names["Trainer"])


def subclass(initial, statement):
    return f"    def __init__(self): self.value = {initial}\n    def compute_loss(self, inputs):\n        {statement}"


@pytest.mark.parametrize(
    ("initial", "statement"),
    [
        ("0.5", "return self.value * inputs.pop('labels')"),
        ("torch.ones(2)", "labels = inputs.pop('labels'); return [self.value * each * labels for each in inputs]"),
        ("torch.nn.CrossEntropyLoss(torch.ones(2))", "return self.value(inputs)"),
        ("torch.nn.Linear(2, 2).eval()", "return self.value(inputs)"),
        ("{'a': (1, 2)}", "return self.value['a']"),
        ("[]", "self.optimizer = inputs"),
    ],
)
def test_constants_are_safe(initial, statement):
    assert sign(subclass(initial, statement)) == ""


@pytest.mark.parametrize(
    ("initial", "statement"),
    [
        ("1.0", "self.value *= 0.7"),
        ("None", "[self.value for self.value in inputs]"),
        ("[]", "self.value.append(inputs)"),
        ("{}", "self.value[0] = inputs"),
        ("([],)", "self.value[0].extend(inputs)"),
        ("torch.ones(2)", "self.value.mul_(0.9)"),
        ("torch.nn.Linear(2, 2)", "return self.value(inputs)"),
        ("torch.Generator()", "return torch.rand(1, generator=self.value)"),
        ("iter(range(9))", "return next(self.value)"),
        ("0", "global value; value += 1"),
    ],
)
def test_mutable_state_is_found(initial, statement):
    assert "'value'" in sign(subclass(initial, statement))


@pytest.mark.parametrize("name", ["train", "_save_checkpoint", "_load_optimizer_and_scheduler"])
def test_an_override_of_the_resume_is_found(name):
    assert sign(f"    def {name}(self): ...") == f"Own overrides {name}"
    assert name in sign(f"    def __init__(self): self.{name} = print")


def test_a_callback_counts_if_it_may_save_its_state():
    class Counts:
        def on_step_end(self):
            self.count = 1

    class Uploads:
        def on_save(self): ...

    class Saves(Counts, Uploads): ...

    assert sign(callbacks=[Counts(), Uploads()]) == ""
    assert "on_save" in sign(callbacks=[Saves()])


def test_a_callback_counts_if_it_saves_another_object_or_the_trainer_rebuilds_it():
    class Writes:
        def on_save(self):
            torch.save(HEAD, "average.pt")

    class Exports:
        def state(self):
            self.count = 1

    assert sign(callbacks=[Writes()]) == "Writes.on_save calls save"
    assert sign(callbacks=[Exports()]) == ""
    assert "count" in sign(callbacks=[Exports()], restore_callback_states_from_checkpoint=True)


def test_a_patch_of_the_trainer_itself_is_found():
    body = "    pass\nTrainer._save_checkpoint = __import__('functools').wraps(Trainer._save_checkpoint)({})"
    patch = "eval('lambda self: None', {'__name__': 'faster.patches'})"
    assert sign(body.format(patch)) == "faster has replaced Trainer._save_checkpoint"


def test_trls_options_with_state():
    assert "sync_ref_model" in sign(sync_ref_model=True)
    assert "generations" in sign(steps_per_generation=4, num_iterations=1, gradient_accumulation_steps=2)
    assert sign(steps_per_generation=2, num_iterations=2, gradient_accumulation_steps=4, sync_ref_model=False) == ""
    assert sign("    _step, _buffered_inputs = 0, None", steps_per_generation=4, num_iterations=2) == ""

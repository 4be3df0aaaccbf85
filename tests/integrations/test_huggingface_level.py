"""Which trainers are safe for perdure's exact checkpoints."""

from types import SimpleNamespace

import pytest

from perdure.integrations.huggingface.level import further_state
from perdure.protocol.patching.patches import Patches

HEAD = """
class Trainer:
    def train(self): ...
    def _save_checkpoint(self): ...
    def _load_optimizer_and_scheduler(self): ...

class Own(Trainer):
"""


def sign(body="    pass", callbacks=(), **args):
    names = {"__name__": "script"}
    exec(HEAD + body, names)
    Patches().before(names["Own"], "train", print)  # as --framework does, whether or not the class defines it
    trainer = names["Own"]()
    trainer.args = SimpleNamespace(**{"gradient_accumulation_steps": 1} | args)
    trainer.model = trainer.optimizer = trainer.lr_scheduler = None
    trainer.callback_handler = SimpleNamespace(callbacks=callbacks)
    return further_state(trainer, names["Trainer"])


def test_a_subclass_with_its_own_state_is_safe():
    assert sign("    def compute_loss(self): self.rate *= 0.9") == ""


@pytest.mark.parametrize("name", ["train", "_save_checkpoint", "_load_optimizer_and_scheduler"])
def test_an_override_of_the_resume_is_found(name):
    assert sign(f"    def {name}(self): ...") == f"Own overrides {name}"
    assert name in sign(f"    def __init__(self): self.{name} = print")


def test_on_save_counts_only_if_it_uses_a_stateful_variable_of_the_script():
    class Average:
        def state_dict(self): ...

    average = Average()

    class Own:
        def on_save(self):
            return self.average.state_dict()

    class Foreign:
        def on_save(self):
            return average.state_dict()

    assert sign(callbacks=[Own()]) == ""
    assert sign(callbacks=[Foreign()]).startswith("Foreign.on_save uses the variable average")


def test_a_patch_of_the_trainer_itself_is_found():
    body = "    pass\nTrainer._save_checkpoint = __import__('functools').wraps(Trainer._save_checkpoint)({})"
    patch = "eval('lambda self: None', {'__name__': 'faster.patches'})"
    assert sign(body.format(patch)) == "faster has replaced Trainer._save_checkpoint"


def test_trls_options_with_state():
    assert "sync_ref_model" in sign(sync_ref_model=True)
    assert "generations" in sign(steps_per_generation=4, num_iterations=1, gradient_accumulation_steps=2)
    assert sign(steps_per_generation=2, num_iterations=2, gradient_accumulation_steps=4, sync_ref_model=False) == ""
    assert sign("    _step, _buffered_inputs = 0, None", steps_per_generation=4, num_iterations=2) == ""

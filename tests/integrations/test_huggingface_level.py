"""Which trainers are safe for perdure's exact checkpoints."""

from types import SimpleNamespace

import pytest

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
    names = {"__name__": "script"}
    exec(HEAD + body, names)
    Patches().before(names["Own"], "train", print)  # as --framework does, whether or not the class defines it
    trainer = names["Own"]()
    trainer.args = SimpleNamespace(**{"gradient_accumulation_steps": 1} | args)
    trainer.callback_handler = SimpleNamespace(callbacks=callbacks)
    return further_state(trainer, names["Trainer"])


@pytest.mark.parametrize(
    "body",
    [
        "    def compute_loss(self): return advance(self)",
        "    compute_loss = __import__('functools').partialmethod(print)",
        "    compute_loss = property(print)",
    ],
)
def test_a_subclass_with_any_code_needs_a_declaration(body):
    assert sign(body).startswith("Own.compute_loss may keep state")
    assert sign(body).endswith("set Own.perdure_stateless = True)")
    assert sign(f"{body}\n    perdure_stateless = True") == ""


def test_a_subclass_that_only_configures_the_trainer_is_safe():
    assert sign("    name = 'own'\n    def __init__(self): self.rate = 0.1") == ""


def test_a_declaration_covers_neither_a_further_subclass_nor_an_override_of_the_resume():
    declared = "    perdure_stateless = True\n"
    assert "Own.log may keep" in sign(f"{declared}class Own(Own):\n    def log(self): ...")
    assert sign(f"{declared}    def train(self): ...") == "Own overrides train"


@pytest.mark.parametrize("name", ["train", "_save_checkpoint", "_load_optimizer_and_scheduler"])
def test_an_override_of_the_resume_is_found(name):
    assert sign(f"    def {name}(self): ...") == f"Own overrides {name}"
    assert name in sign(f"    def __init__(self): self.{name} = print")


def test_a_callback_counts_if_it_may_save_its_state():
    class Counts:
        def on_step_end(self): ...

    class Uploads:
        def on_save(self): ...

    class Both(Counts, Uploads): ...

    class Exports:
        def state(self): ...

    assert sign(callbacks=[Counts(), Exports()]) == ""
    assert "Exports.state" in sign(callbacks=[Exports()], restore_callback_states_from_checkpoint=True)
    assert "Uploads.on_save" in sign(callbacks=[Both()])
    Uploads.perdure_stateless = True
    assert sign(callbacks=[Both()]) == ""


def test_a_patch_of_the_trainer_itself_is_found():
    body = "    pass\nTrainer._save_checkpoint = __import__('functools').wraps(Trainer._save_checkpoint)({})"
    patch = "eval('lambda self: None', {'__name__': 'faster.patches'})"
    assert sign(body.format(patch)) == "faster has replaced Trainer._save_checkpoint"


def test_trls_options_with_state():
    assert "sync_ref_model" in sign(sync_ref_model=True)
    assert "generations" in sign(steps_per_generation=4, num_iterations=1, gradient_accumulation_steps=2)
    assert sign(steps_per_generation=2, num_iterations=2, gradient_accumulation_steps=4, sync_ref_model=False) == ""
    assert sign("    _step, _buffered_inputs = 0, None", steps_per_generation=4, num_iterations=2) == ""

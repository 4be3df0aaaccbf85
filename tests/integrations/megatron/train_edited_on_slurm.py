"""train_on_slurm.py with a YAML file and the module `scaling`. The test creates both, and edits all three.

Its `recipe` is a copy of that script.
"""

from functools import partial
from pathlib import Path

import recipe
import scaling
import yaml
from megatron.bridge.training.pretrain import pretrain
from script_events import report

SCALE = 1.0
COMPARED_STEP = 12


def forward_step(state, data_iterator, model):
    losses, loss_function = recipe.forward_step(state, data_iterator, model)
    return losses, partial(scaled_loss, loss_function)


def scaled_loss(loss_function, losses):
    return loss_function(losses * SCALE * scaling.FACTOR)


class Reports(recipe.Callback):
    def on_train_step_start(self, context):
        step = context.state.train_state.step
        if step == COMPARED_STEP:
            report("compared", step, context)

    def on_train_start(self, context):
        values = [SCALE, scaling.FACTOR, context.state.cfg.model.hidden_dropout]
        report("values", context.state.train_state.step, context, values=values)


if __name__ == "__main__":
    config = recipe.configuration()
    config.train.train_iters = 16
    for block, fields in yaml.safe_load(Path("options.yaml").read_text()).items():
        for name, value in fields.items():
            setattr(getattr(config, block), name, value)
    pretrain(config, forward_step, callbacks=[Reports(), recipe.Events()])

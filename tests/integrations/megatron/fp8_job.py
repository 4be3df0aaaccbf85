"""tiny_bridge.py with the model of fp8_model.py. Each rank reports its fingerprint and its loss after each step.

recipe: a key of `PRECISIONS`
bf16_moments: use the precision-aware optimizer with moments in bf16
drops_fp8_state: a load forgets the scales and amax histories
faults: also `kill_in_forward` and `raise_in_backward`, which strike when the step has changed the amax histories
"""

import json
import os
import signal
import sys

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import bridge_imports, checkpoint_job, fp8_model, tiny_bridge

# isort: split
import torch
from transformer_engine.pytorch.module.base import TransformerEngineBaseModule


def kill(*unused):
    torch.cuda.synchronize()
    os.kill(os.getpid(), signal.SIGKILL)


class Steps(checkpoint_job.Checkpoints):
    def on_train_step_start(self, context):
        super().on_train_step_start(context)
        step = context.state.train_state.step + 1
        if self.is_due("kill_in_forward", step):
            tiny_bridge.last_layer(context).register_forward_hook(kill)
        if self.is_due("raise_in_backward", step):
            first_layer = next(each for name, each in context.model[0].named_modules() if name.endswith("layers.0"))
            first_layer.register_full_backward_hook(checkpoint_job.fail)

    def on_train_step_end(self, context):
        state = fp8_model.fingerprint(context) | {"loss": float(context.loss_dict.get("lm loss", 0))}
        self.report("step", step=context.state.train_state.step + 1, state=state)


def main(given, callbacks=()):
    recipe = given.pop("recipe")
    tiny_bridge.recipe = lambda: fp8_model.fp8_config(recipe, tiny_bridge.corpus())
    if given.pop("bf16_moments", False):
        given["blocks"].setdefault("optimizer", {}).update(
            use_precision_aware_optimizer=True, exp_avg_dtype=torch.bfloat16, exp_avg_sq_dtype=torch.bfloat16
        )
    if given.pop("drops_fp8_state", False):
        TransformerEngineBaseModule.set_extra_state = bridge_imports.nothing
    tiny_bridge.main(given, [Steps(given["faults"]), *callbacks])


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))

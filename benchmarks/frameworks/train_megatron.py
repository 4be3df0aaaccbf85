"""A tiny GPT under Megatron Bridge's `pretrain()`, data parallel. It needs the Python of build/cuda."""

import bridge_for_cpu  # noqa: F401
import steps

# isort: split
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

import perdure.megatron
from perdure.examples.megatron_bridge import tiny_gpt

STEPS = 20_000
"""Bridge indexes the samples of all steps at every start, so this is less than `steps.FOREVER`."""


class Report(Callback):
    def on_train_step_end(self, context):
        steps.finished(context.state.train_state.step + 1)


perdure.megatron.enable()
config = tiny_gpt()
config.train.train_iters = config.train.eval_interval = STEPS
config.checkpoint.save = config.checkpoint.load = str(steps.FOLDER / "saved")
config.checkpoint.save_interval, config.checkpoint.most_recent_k = steps.SAVE_EVERY, 2
pretrain(config, forward_step, callbacks=[Report()])

"""Megatron Bridge's `pretrain()` with the example's tiny GPT and the distributed optimizer."""

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports  # noqa: F401

# isort: split
import compare_kit as kit
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

from perdure.examples.megatron_bridge import tiny_gpt


class Observer(Callback):
    def on_train_step_start(self, context):
        kit.begin_step(context.state.train_state.step + 1)

    def on_train_end(self, context):
        kit.report(context.model[0])


perdure.megatron.enable()
kit.print_on_rank_0()
config = tiny_gpt()
config.model.num_layers = 1
config.train.train_iters = 12
config.optimizer.use_distributed_optimizer = True
config.ddp.use_distributed_optimizer = True
config.checkpoint.save = "save"
config.checkpoint.load = "save"
config.checkpoint.save_interval = 5
pretrain(config, forward_step, callbacks=[Observer()])

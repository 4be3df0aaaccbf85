"""Runs the shrunk GPT-3 recipe of train_on_slurm.py for STEPS steps, with Megatron Bridge alone."""

import os

from traced_steps import finish_step
from train_on_slurm import Callback, configuration, forward_step, pretrain


class Trace(Callback):
    def on_train_step_end(self, context):
        parameters = [each for chunk in context.model for each in chunk.parameters()]
        finish_step(context.state.train_state.step + 1, parameters)


if __name__ == "__main__":
    config = configuration()
    config.train.train_iters = int(os.environ["STEPS"])
    config.validation.eval_interval = 50
    pretrain(config, forward_step, callbacks=[Trace()])

"""An ordinary script for Megatron Bridge that trains in FP8 with delayed scaling, and then exports its model.

script_events.py describes the only argument. Each export adds a line to the file `exports`.
"""

import os

import bridge_imports  # noqa: F401

# isort: split
from fp8_model import digest, fingerprint, fp8_config
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from script_events import EVENTS, before_step, corpus, report

RANK = int(os.environ["RANK"])


class Events(Callback):
    model = None

    def on_train_start(self, context):
        report("begin", context.state.train_state.step, context)

    def on_train_step_start(self, context):
        before_step(context.state.train_state.step + 1)

    def on_train_end(self, context):
        report("end", context.state.train_state.step, context, state=fingerprint(context))
        (self.model,) = context.model


if __name__ == "__main__":
    config = fp8_config("delayed", corpus())
    if not EVENTS:
        config.checkpoint.save = config.checkpoint.load = None
    events = Events()
    pretrain(config, forward_step, callbacks=[events])
    if RANK == 0:
        with open("exports", "a") as file:
            print(digest(each.float() for each in events.model.parameters()), file=file)

"""tiny_bridge.py, or tiny_megatron_lm.py if the options have `arguments`, with NaN in any stage of a pipeline.

Further faults are "cause:place:rank:step:chunk" strings.

cause: "gpu" affects this step and all later ones, on the GPU that first has the rank in that step. "batch" affects the
    step on any GPU, and "once" only its first pass.
place: "forward" is a layer's output, "backward" the gradient of that output, and "weight" the gradient of a weight.
    "experts" is the output of the rank's experts, which also goes to other ranks.
"""

import json
import os
import runpy
import sys
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch


class WrongValues:
    def __init__(self, fault, chunks):
        self.cause, self.place, *numbers = fault.split(":")
        self.rank, self.first_step, chunk = map(int, numbers)
        self.marker = Path(fault)
        self.is_due = False
        layer = next(each for each in chunks[chunk].modules() if type(each).__name__ == "TransformerLayer")
        layer.register_forward_hook(self.after_layer)
        layer.self_attention.linear_proj.weight.register_hook(lambda gradient: self.spoil("weight", gradient))
        if self.place == "experts":
            layer.mlp.experts.register_forward_hook(lambda _, __, output: (self.spoil("experts", output[0]), output[1]))

    def begin(self, step):
        gpu = str(torch.cuda.get_device_properties().uuid)
        self.is_due = (torch.distributed.get_rank(), step) == (self.rank, self.first_step)
        if self.cause == "gpu":
            if self.is_due and not self.marker.exists():
                self.marker.write_text(gpu)
            self.is_due = step >= self.first_step and self.marker.exists() and self.marker.read_text() == gpu

    def spoil(self, place, tensor):
        if not self.is_due or place != self.place:
            return tensor
        self.is_due = self.cause != "once"
        return tensor * float("nan")

    def after_layer(self, module, inputs, output):
        hidden, *rest = output
        if not hidden.requires_grad:
            return None
        hidden.register_hook(lambda gradient: self.spoil("backward", gradient))
        return (self.spoil("forward", hidden), *rest)


class Faults(tiny_bridge.Faults):
    def report(self, word, context):
        super().report(word, context)
        if word == "begin":  # each round has a new model
            self.wrong = [WrongValues(fault, context.model) for fault in self.faults if fault.count(":") == 4]

    def on_train_step_start(self, context):
        for each in self.wrong:
            each.begin(context.state.train_state.step + 1)
        super().on_train_step_start(context)


if __name__ == "__main__":
    tiny_bridge.Faults = Faults
    options = json.loads(sys.argv[1])
    if "arguments" in options:
        runpy.run_path(os.path.join(os.path.dirname(__file__), "tiny_megatron_lm.py"), run_name="__main__")
    else:
        tiny_bridge.main(options)

"""tiny_bridge.py, or tiny_megatron_lm.py if the options have `arguments`, with further faults for a pipeline.

`block`, `kernel` and `pause` happen in the stage's last microbatch, in which earlier transfers may be pending:

block: the rank blocks inside a function of Megatron
kernel: it launches a kernel that never ends
pause: it waits for PAUSE_S in a declared pause
deadlock: at the start of the step, it waits for a collective that no other rank calls
"""

import functools
import json
import runpy
import sys
import time
from pathlib import Path

import perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.core.num_microbatches_calculator import get_num_microbatches

PAUSE_S = 12


class Hangs(tiny_bridge.Faults):
    def on_train_start(self, context):
        super().on_train_start(context)
        self.group = torch.distributed.new_group()
        torch.distributed.all_reduce(torch.ones(1, device="cuda"), group=self.group)

    def disturb_forward(self, context, step):
        if self.is_due("deadlock", step):
            tokens = torch.ones(1, device="cuda")
            torch.distributed.all_reduce(tokens, group=self.group)
            tokens.item()
        for kind in ("block", "kernel", "pause"):
            if self.is_due(kind, step):
                self.in_last_microbatch(context, getattr(self, kind))

    def in_last_microbatch(self, context, action):
        layer = next(each for each in context.model[-1].modules() if type(each).__name__ == "TransformerLayer")
        calls = get_num_microbatches()

        def count(module, inputs):
            nonlocal calls
            calls -= 1
            if not calls:
                hook.remove()
                action(module)

        hook = layer.register_forward_pre_hook(count)

    def block(self, layer):
        # No frame of this script is on the stack when the layer calls this built-in function.
        layer.input_layernorm.forward = functools.partial(next, map(time.sleep, [3600]))

    def kernel(self, layer):
        torch.cuda._sleep(3600 * 10**9)

    def pause(self, layer):
        with perdure.current_round().pause(max=600):
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    tiny_bridge.Faults = Hangs
    if "arguments" in options:
        runpy.run_path(str(Path(__file__).with_name("tiny_megatron_lm.py")), run_name="__main__")
    else:
        tiny_bridge.main(options)

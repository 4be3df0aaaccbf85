"""tiny_bridge.py, or tiny_megatron_lm.py if the options have `arguments`, with healthy work that takes long.

work_s: how long rank 0 executes Python in one microbatch of step 3, and how long it blocks at the end of the training
compile_s: how long each rank blocks in its first forward pass and in its first backward pass, as a compiler does
skip_s: how long Bridge takes to read the batch of a skipped step
until_logged: the first backward pass also blocks until the job's log has this text
"""

import json
import runpy
import sys
import time
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch

options = json.loads(sys.argv[1])
WORK_S = options.pop("work_s", 0)
COMPILE_S = options.pop("compile_s", 0)
SKIP_S = options.pop("skip_s", 0)
UNTIL_LOGGED = options.pop("until_logged", "")
sys.argv[1] = json.dumps(options)


class SlowWork(tiny_bridge.Faults):
    compiler = None

    def disturb_forward(self, context, step):
        if (COMPILE_S or UNTIL_LOGGED) and self.compiler is None:
            self.compiler = context.model[0].register_forward_hook(self.compile)
        if step == 3 and torch.distributed.get_rank() == 0:
            self.hook = context.model[0].register_forward_pre_hook(self.work)

    def compile(self, module, inputs, output):
        self.compiler.remove()
        time.sleep(COMPILE_S)
        output.grad_fn.register_prehook(self.compile_backward)

    def compile_backward(self, gradients):
        time.sleep(COMPILE_S)
        tiny_bridge.wait_for(lambda: UNTIL_LOGGED in tiny_bridge.JOB_LOG.read_text())

    def work(self, module, inputs):
        self.hook.remove()
        until = time.monotonic() + WORK_S
        while time.monotonic() < until:
            time.sleep(0.05)
        Path("worked").touch()

    def on_train_end(self, context):
        if torch.distributed.get_rank() == 0:
            time.sleep(WORK_S)
        super().on_train_end(context)


def slow_down_skips():
    from megatron.bridge.training import train

    skip = train._dummy_train_step
    train._dummy_train_step = lambda *args, **kwargs: time.sleep(SKIP_S) or skip(*args, **kwargs)


if __name__ == "__main__":
    if SKIP_S:
        slow_down_skips()
    tiny_bridge.Faults = SlowWork
    if "arguments" in options:
        runpy.run_path(str(Path(__file__).with_name("tiny_megatron_lm.py")), run_name="__main__")
    else:
        tiny_bridge.main(options)

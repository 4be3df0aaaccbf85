"""fp8_job.py, or tiny_bridge.py without a `recipe`, for `warm_up_stages`. Each step reports all that a pass can change.

mishap: what happens in the first `forward_step` of round 1 on rank 1; see `Observed.cause_mishap`.
    With `buffer` or `variable`, the loss depends on a count of the step's passes that is kept there.
draws_in_loader: reading a batch draws from torch's generator
"""

import json
import os
import signal
import sys
import time
from importlib.metadata import version

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import fp8_model, tiny_bridge

# isort: split
import torch
from megatron.bridge.training import gpt_step
from megatron.bridge.training.callbacks import Callback
from megatron.core import tensor_parallel
from megatron.core.datasets.gpt_dataset import GPTDataset
from megatron.core.rerun_state_machine import get_rerun_state_machine


class Observed(Callback):
    def __init__(self, mishap):
        self.mishap = mishap
        self.calls = 0
        self.checks = 0

    def on_train_start(self, context):
        if self.mishap == "buffer":
            context.model[0].module.register_buffer("passes", torch.zeros(1, device="cuda"), persistent=False)

    def on_train_step_start(self, context):
        self.calls = 0
        self.checks = 0
        if self.mishap == "buffer":
            context.model[0].module.passes.zero_()

    def forward_step(self, state, data_iterator, model):
        self.calls += 1
        if self.mishap == "buffer":  # each microbatch of a step gets another scale
            model.module.passes += 1
        elif self.calls == 1 and os.environ.get("PERDURE_ROUND") == "1" and torch.distributed.get_rank() == 1:
            self.cause_mishap(state)
        state.timers("own", log_level=0).start()
        output, loss_function = gpt_step.forward_step(state, data_iterator, model)
        state.timers("own").stop()
        self.timer = state.timers("own")
        self.timer.uses = getattr(self.timer, "uses", 0) + 1
        get_rerun_state_machine().validate_result(torch.ones(()), self.reject, "own check")
        if self.mishap == "buffer":
            output = output * model.module.passes.to(output.dtype)
        elif self.mishap == "variable":
            output = output * self.calls
        return output, loss_function

    def reject(self, result):
        self.checks += 1
        return False

    def cause_mishap(self, state):
        match self.mishap:
            case "counter":
                state.train_state.consumed_train_samples += 1
            case "memory":
                torch.empty(1 << 40, device="cuda")
            case "crash":
                os.kill(os.getpid(), signal.SIGSEGV)
            case "hang":
                time.sleep(3600)
            case "slow":
                tiny_bridge.wait_for(lambda: "pipeline stage 1" in tiny_bridge.JOB_LOG.read_text())

    def on_train_step_end(self, context):
        state = context.state
        generators = [torch.cuda.get_rng_state(), *tensor_parallel.get_cuda_rng_tracker().get_states().values()]
        if version("megatron-bridge") >= "0.8":  # an older Bridge's loader draws from this one in every resume
            generators.append(torch.get_rng_state())
        buffers = [buffer.float() for chunk in context.model for buffer in chunk.module.buffers()]
        found = fp8_model.fingerprint(context) | {
            "generators": fp8_model.digest(generators),
            "buffers": fp8_model.digest(buffers),
            "losses": {name: float(value) for name, value in context.loss_dict.items()},
            "auxiliary": auxiliary_losses(),
            "samples": state.train_state.consumed_train_samples,
            "tokens": float(getattr(state, "_flops_seqlen_sum", 0)),
            "timed": vars(self.timer).pop("uses"),
            "checks": self.checks if state.train_state.step else None,  # Megatron's reruns omit the first step
        }
        facts = {"word": "step", "rank": torch.distributed.get_rank(), "step": state.train_state.step + 1}
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps(facts | {"state": found, "calls": self.calls}) + "\n")


def auxiliary_losses():
    logging = sys.modules["megatron.core.transformer.moe.moe_logging"]
    metrics = logging.get_moe_metrics_tracker().metrics
    return {name: entry.values.tolist() for name, entry in metrics.items() if entry.values.any()}


def draw_in_loader():
    read = GPTDataset.__getitem__

    def read_and_draw(dataset, index):
        sample = read(dataset, index)
        return sample | {"tokens": (sample["tokens"] + torch.randint(2, ())) % 40}

    GPTDataset.__getitem__ = read_and_draw


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    given.pop("bf16_moments", None)
    if recipe := given.pop("recipe", None):
        tiny_bridge.recipe = lambda: fp8_model.fp8_config(recipe, tiny_bridge.corpus())
    if given.pop("draws_in_loader", False):
        draw_in_loader()
    observed = Observed(given.pop("mishap", None))
    tiny_bridge.forward_step = observed.forward_step
    tiny_bridge.main(given, [observed])

"""fp8_job.py, with resumes that lose a part of the FP8 state, and with a GPU that the activations fill.

losses: maps a round to `[rank, layer, field]`. That rank resets the field in the layers whose names end so.
fills_gpu: the activations leave only `ROOM` bytes
slow_layout: the layout of the staging buffers takes longer than a step
faults: also `raise_in_experts`
"""

import json
import os
import sys
import time

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.checkpoint_io.saving import buffers
from perdure.integrations.megatron.checkpoints import fp8_state
from perdure.tests.integrations.megatron import checkpoint_job, fp8_job

# isort: split
import torch
from transformer_engine.pytorch.optimizers import FusedAdam

ROOM = 100 << 20


class Activations(torch.autograd.Function):
    """Stands in for the saved activations of many layers."""

    @staticmethod
    def forward(ctx, hidden):
        torch.cuda.empty_cache()
        ctx.save_for_backward(torch.empty(torch.cuda.mem_get_info()[0] - ROOM, dtype=torch.uint8, device="cuda"))
        return hidden.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient


def layers(context, suffix):
    return [module for name, module in context.model[0].named_modules() if name.endswith(suffix)]


class Events(checkpoint_job.Checkpoints):
    def __init__(self, given):
        super().__init__(given["faults"])
        self.losses = given.pop("losses", {})
        self.fills_gpu = given.pop("fills_gpu", False)

    def on_train_start(self, context):
        rank, suffix, field = self.losses.get(os.environ["PERDURE_ROUND"], (None, "", ""))
        if rank == torch.distributed.get_rank():
            for layer in layers(context, suffix):
                getattr(layer.fp8_meta["scaling_bwd"], field).fill_(field == "scale")

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        self.report("memory", step=step, allocated=torch.cuda.memory_allocated())
        if self.is_due("raise_in_experts", step):
            layers(context, "mlp.experts")[0].register_forward_pre_hook(checkpoint_job.fail)
            if self.fills_gpu:
                layers(context, ".embedding")[0].register_forward_hook(lambda *call: Activations.apply(call[-1]))
                self.report_expansions()

    def on_train_end(self, context):
        pass

    def report_expansions(self):
        """Report the allocated memory before each access to the optimizer's state, and the size of the result."""
        expand = FusedAdam.get_unscaled_state

        def report_and_expand(*args):
            allocated = torch.cuda.memory_allocated()
            tensor = expand(*args)
            self.report("expansion", allocated=allocated, name=args[-1], nbytes=tensor.nbytes)
            return tensor

        FusedAdam.get_unscaled_state = report_and_expand

    def report_hashes(self):
        hash_state = fp8_state.hash_fp8_state
        fp8_state.hash_fp8_state = lambda *args: self.report("hashed") or hash_state(*args)


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given.pop("slow_layout", False):
        build_layout = buffers.build_layout
        buffers.build_layout = lambda *args, **kwargs: time.sleep(2) or build_layout(*args, **kwargs)
    events = Events(given)
    events.report_hashes()
    fp8_job.main(given, [events])

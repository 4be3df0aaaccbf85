"""The callback with which a parallel seed's ranks fail within a step, on the orders of step_actions.py.

A defect belongs to a GPU. The rank that gets the order records it in `orders/defect.NODE.GPU`, where all later
processes on that GPU find it.
"""

import os
import time
from collections import Counter
from pathlib import Path

from tests.integrations.megatron import bridge_template  # noqa: F401

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback
from megatron.core.transformer.transformer_layer import TransformerLayer

from tests.nemesis.bridge.probe import FOREVER_S
from tests.nemesis.bridge.step_actions import NANS, SLOW
from tests.nemesis.workload import take_order

SLOW_STEP_S = 4
"""What a slow GPU adds to each step. It must stay well below `soft_timeout`."""
STUB_CYCLES_PER_S = 10**9


class StepFaults(Callback):
    """Hooks into the one layer of each of the rank's model chunks."""

    def on_train_start(self, context):
        self._may_hang = False
        """False in a round's first step and in evaluations, where a hang would cost the long timeout of the set-up."""
        self._has_finished_step = False
        self._defect = ""
        self._passes = Counter()
        for chunk in context.model:
            (layer,) = (module for module in chunk.modules() if isinstance(module, TransformerLayer))
            layer.register_forward_hook(self._after_forward)
            layer.self_attention.linear_proj.weight.register_hook(self._after_weight_gradient)

    def on_train_step_start(self, context):
        self._may_hang = self._has_finished_step
        self._passes.clear()
        self._defect = _defect_of_gpu()
        if self._takes_hang("start"):
            time.sleep(FOREVER_S)

    def on_train_step_end(self, context):
        self._may_hang = False
        self._has_finished_step = True

    def _after_forward(self, layer, inputs, outputs):
        hidden, *rest = outputs
        number = self._count("forward")
        if self._takes_hang(f"forward_{number}"):
            time.sleep(FOREVER_S)
        if self._takes_hang(f"kernel_{number}"):
            torch.cuda._sleep(FOREVER_S * STUB_CYCLES_PER_S)
        if self._defect == SLOW and number == 0:
            torch.cuda._sleep(SLOW_STEP_S * STUB_CYCLES_PER_S)
        if self._defect == "nan_output":
            hidden = hidden * torch.nan
        if hidden.requires_grad:
            hidden.register_hook(self._before_backward)
        return hidden, *rest

    def _before_backward(self, gradient):
        if self._takes_hang(f"backward_{self._count('backward')}"):
            time.sleep(FOREVER_S)
        if self._defect == "nan_gradient":
            return gradient * torch.nan
        return gradient

    def _after_weight_gradient(self, gradient):
        if self._defect == "nan_weight_gradient":
            return gradient * torch.nan
        return gradient

    def _count(self, direction):
        """Return how many passes in that direction this step has had before the present one."""
        self._passes[direction] += 1
        return self._passes[direction] - 1

    def _takes_hang(self, place):
        return self._may_hang and take_order(f"hang_{place}")


def _defect_of_gpu():
    record = Path("orders", f"defect.{os.environ['PERDURE_NODE']}.{torch.cuda.current_device()}")
    for defect in {*NANS, SLOW}:
        if take_order(defect):
            record.write_text(defect)
    if record.exists():
        return record.read_text()
    return ""

"""CUDA does not start on the node n1. The error has the hints that torch adds to a failed call of the CUDA runtime."""

import os
import time

import compare_kit as kit
import torch

import perdure

ERROR = """CUDA error: system not yet initialized
CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""


@perdure.resilient
def train(round):
    is_failing = os.environ["PERDURE_NODE"] == "n1" and round.local_rank == round.index % 2
    if not is_failing:
        time.sleep(600)  # as in a collective with the failing rank
    kit.wait_for(lambda: kit.logged("running") + kit.logged("recovered") > round.index)
    if kit.KILL_ORDER.exists():
        kit.die()
    raise torch.AcceleratorError(ERROR)


train()

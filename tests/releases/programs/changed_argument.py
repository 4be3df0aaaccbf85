"""The option `factor` scales the gradient of a custom operator, and torch's keys for compiled code lack it.

The compiled graphs call only custom operators, so that no C++ compiler runs.
"""

from pathlib import Path

import compare_kit as kit
import torch

import perdure


@torch.library.custom_op("compared::scale", mutates_args=())
def scale(inputs: torch.Tensor, factor: float) -> torch.Tensor:
    return inputs * factor


scale.register_fake(lambda inputs, factor: torch.empty_like(inputs))
scale.register_autograd(lambda context, gradient: (scale(gradient, -kit.OPTIONS["factor"]), None))


@torch.compile
def forward(weight):
    return scale(weight, 1.0)


weight = torch.zeros(4, requires_grad=True)
optimizer = torch.optim.SGD([weight], 1.0)
for step, _ in perdure.steps(12, weight=weight, optimizer=optimizer):
    kit.begin_step(step)
    optimizer.zero_grad()
    forward(weight).backward(torch.ones(4))
    optimizer.step()
    if step == 3:  # a real training lasts long enough for its code to be stored
        kit.wait_for(lambda: any(Path("run/compiled").glob("*/*")), deadline_s=20)
kit.report(str(weight[0].item()))

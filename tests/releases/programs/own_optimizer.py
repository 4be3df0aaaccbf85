"""The optimizer is no `torch.optim.Optimizer`.

With the option `by_id`, its state dict names each weight by its `id`, so that a new process drops the saved state.
"""

import os

import compare_kit as kit
import torch

import perdure


class Momentum:
    def __init__(self, weights):
        self.velocities = {weight: torch.zeros_like(weight) for weight in weights}

    @torch.no_grad()
    def step(self):
        for weight, velocity in self.velocities.items():
            weight.sub_(velocity.div_(2).add_(weight.grad))
            weight.grad = None

    def weights_by_key(self):
        if kit.OPTIONS.get("by_id"):  # forks of one template could have equal IDs
            return {f"{os.getpid()}-{id(weight)}": weight for weight in self.velocities}
        return dict(enumerate(self.velocities))

    def state_dict(self):
        return {"velocities": {key: self.velocities[weight] for key, weight in self.weights_by_key().items()}}

    def load_state_dict(self, saved):
        for key, weight in self.weights_by_key().items():
            if key in saved["velocities"]:
                self.velocities[weight] = saved["velocities"][key].clone()


torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = Momentum(model.parameters())
for step, _ in perdure.steps(12, model=model, optimizer=optimizer):
    kit.begin_step(step)
    kit.exact_loss(model).backward()
    optimizer.step()
kit.report(model)

"""The model calls a TorchScript function, whose first calls in each process round differently from later ones."""

import compare_kit as kit
import torch

import perdure


@torch.jit._script.script  # torch 2.16 has no public name for it
def gated(inputs, condition):
    total = inputs + condition
    return torch.tanh(total[:, :32]) * torch.sigmoid(total[:, 32:])


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = torch.nn.Linear(16, 64)
        self.outer = torch.nn.Linear(32, 4)
        self.condition = torch.nn.Parameter(torch.randn(64))

    def forward(self, inputs):
        return self.outer(gated(self.inner(inputs), self.condition))


torch.distributed.init_process_group("gloo")
torch.manual_seed(kit.rank())
model = torch.nn.parallel.DistributedDataParallel(Net())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
for step, _ in perdure.steps(12, model=model, optimizer=optimizer):
    kit.begin_step(step)
    optimizer.zero_grad()
    model(torch.randn(8, 16)).square().mean().backward()
    optimizer.step()
kit.report(model)

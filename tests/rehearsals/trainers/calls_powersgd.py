"""DDP with gradient compression, whose hook has a state."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel as DDP

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(round.rank)
    model = DDP(toy.mlp())
    model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()

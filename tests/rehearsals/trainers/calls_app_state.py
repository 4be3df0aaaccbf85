"""A wrapper around `get_state_dict`, and an average that a hook of the optimizer updates."""

import torch
import torch.nn.functional as F
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import perdure
from perdure.tests.rehearsals import toy


class AppState:
    def __init__(self, model, optimizer):
        self.model, self.optimizer = model, optimizer

    def state_dict(self):
        weights, moments = get_state_dict(self.model, self.optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    def load_state_dict(self, state):
        set_state_dict(self.model, self.optimizer, **state)


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp()
    optimizer, average = torch.optim.AdamW(model.parameters(), 0.01), torch.optim.swa_utils.AveragedModel(model)
    optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
    state = perdure.exact_state(app=AppState(model, optimizer), average=average)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()

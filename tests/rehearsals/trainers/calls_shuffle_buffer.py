"""A stream whose shuffle buffer shares the global generator with the model's dropout."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, IterableDataset

import perdure
from perdure.tests.rehearsals import toy


class Shuffled(IterableDataset):
    def __iter__(self):
        buffer = []
        for sample in toy.vectors(36):
            buffer.append(sample)
            if len(buffer) == 8:
                yield buffer.pop(torch.randint(8, ()).item())
        yield from buffer


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.mlp(), perdure.ResumableLoader(DataLoader(Shuffled(), 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = perdure.exact_state(model=model, optimizer=optimizer, loader=loader)
    done = round.checkpointer.restore(state) or 0
    for step, (x, y) in zip(range(done + 1, 1001), loader.cycle(), strict=False):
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

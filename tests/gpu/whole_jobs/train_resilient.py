"""Trains the GPT in a resilient function, which restarts in process."""

from gpt import set_up, train_step
from job_kit import OPTIONS, begin, finish

import perdure


@perdure.resilient
def train(round):
    loader, model, optimizer = set_up()
    for step, batch in round.steps(OPTIONS.steps, loader=loader, model=model, optimizer=optimizer):
        train_step(step, batch, model, optimizer)
    finish(model)


if __name__ == "__main__":
    begin()
    train()

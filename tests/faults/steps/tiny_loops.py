"""Trains eight steps with the kind of loop that the first argument names."""

import os
import sys
from contextlib import nullcontext
from inspect import CO_OPTIMIZED

import torch

import perdure

STEPS = 8


class Parts:
    """The state function with a method `assemble` that `Round.update` accepts."""

    def __init__(self, state):
        self.state = state

    def __call__(self):
        return self.state

    def assemble(self, parts):
        return parts


def backward(model):
    model.zero_grad()
    model(torch.randn(2)).sum().backward()


def steps(round, model, optimizer):
    loop = perdure.steps(STEPS, model=model, optimizer=optimizer)
    for step, _ in loop:
        backward(model)
        if step != 6:  # that step only accumulates, so its checkpoint moves to the next one
            optimizer.step()
        if step == 2:
            loop.request_save()


def steps_with_update(round, model, optimizer):
    """A converted script has kept its block. That ends the rescues, but not the training."""
    state = {"model": model, "optimizer": optimizer}
    for step, _ in perdure.steps(STEPS, **state):
        backward(model)
        with round.update(step, state) if step % 5 != 1 else nullcontext():
            optimizer.step()


def steps_after_restore(round, model, optimizer):
    """A converted script has kept its own restore."""
    round.checkpointer.restore({"model": model, "optimizer": optimizer})
    steps(round, model, optimizer)


def epochs(round, model, optimizer):
    for _, loader in perdure.epochs(2, loader=range(STEPS // 2), model=model, optimizer=optimizer):
        for _ in loader:
            backward(model)
            optimizer.step()


def hand_written(round, model, optimizer, update=lambda step, state: nullcontext()):
    state = perdure.exact_state(model=model, optimizer=optimizer)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, STEPS + 1):
        backward(model)
        with update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return
    round.checkpointer.save(STEPS, state, last=True)


def hand_written_with_update(round, model, optimizer):
    hand_written(round, model, optimizer, round.update)


def hand_written_with_parts(round, model, optimizer):
    hand_written(round, model, optimizer, lambda step, state: round.update(step, Parts(state)))


def refuse_inference(frame, event, argument):
    """End the job if a loop that declares its boundaries calls anything in `own_loop/`."""
    if "/own_loop/" in frame.f_code.co_filename and frame.f_code.co_flags & CO_OPTIMIZED:  # not a mere import
        print(f"the loop has called {frame.f_code}", flush=True)
        perdure.forbid_restart("the loop has used own_loop")
        os._exit(1)


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    globals()[sys.argv[1]](round, model, torch.optim.SGD(model.parameters(), lr=0.1))


if __name__ == "__main__":
    if sys.argv[1] in ("steps", "epochs"):
        sys.setprofile(refuse_inference)
    train()

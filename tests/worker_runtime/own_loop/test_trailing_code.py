"""Which code after a call counts as harmless."""

import inspect
import logging
import sys
import time
from contextlib import nullcontext
from textwrap import indent
from types import SimpleNamespace

import pytest
import torch
from tqdm import tqdm

import perdure
from perdure.worker_runtime.own_loop.boundary import enclosing_loops
from perdure.worker_runtime.own_loop.trailing_code import Trailing, judge_trailing_code

SCRIPT = """
def report(step):
    logger.info(f"{step} {time.time()}")

def log(step):
    if step % 1000 == 0:
        model(loss)

def train(round, loss, counter, writer=None, train_step=int):
    for epoch in range(2):
        for step in range(2):
            with section():
                train_step()
                if should_stop():
                    return train_step()
TRAILING
        AFTER_LOOP
"""


class Plateau:
    def __init__(self):
        self.calls = 0

    def log(self, *_):
        self.calls += 1

    info = item = sleep = log

    @property
    def rate(self):
        raise AssertionError("the trainer's code has run")


def judge(trailing, after_loop="pass", depth=1):
    def should_stop():
        frame = inspect.currentframe().f_back
        answers.append(judge_trailing_code(frame, enclosing_loops(frame, judge.__code__)[:depth]))
        return True

    answers = []
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    names = {
        "should_stop": should_stop,
        "section": nullcontext,
        "sys": sys,
        "time": time,
        "wait": time.sleep,
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "state": {"model": model},
        "logger": logging.getLogger("train"),
        "bar": tqdm(disable=True),
        "args": SimpleNamespace(every=10),
        "plateau": Plateau(),
        "sleep": Plateau().log,
        "hooks": [model],
        "stream": iter("ab"),
        "metrics": {},
    }
    exec(SCRIPT.replace("TRAILING", indent(trailing, " " * 12)).replace("AFTER_LOOP", after_loop), names)
    perdure.resilient(names["train"])(torch.ones(1), torch.zeros(1))
    return answers[0]


@pytest.mark.parametrize(
    "code",
    [
        "time.sleep(1)",
        "wait(1)",
        "step += 1",
        "optimizer.zero_grad()",
        "if step % args.every == 0 and round.rank == 0:\n    print(f'{loss.item():.3f}', file=sys.stderr)",
        "(logger\n    .info(optimizer.param_groups[0]['lr'], scheduler.get_last_lr()))",
        "bar.set_postfix({name: float(value) for name, value in metrics.items()})",
        "print(', '.join(str(name) for name in metrics))",
        "if writer:\n    writer.add_scalar('loss', loss)",
        "if round.checkpointer.due(step):\n    round.checkpointer.save(step, state)",
        "with round.pause(max=1):\n    report(step)",
    ],
)
def test_logging_and_waiting_are_harmless(code):
    assert judge(code) is Trailing.HARMLESS


@pytest.mark.parametrize(
    "code",
    [
        "scheduler.step()",
        "(scheduler\n    .step())",
        "if step == 1000:\n    print(model(loss))",
        "loss *= 0.9",
        "counter += 1",
        "state['best'] = loss",
        "[hook(loss) for hook in hooks]",
        "hooks[0](None)",
        "(model or print)(loss)",
        "(loss if step else writer).add_(1)",
        "print(plateau.rate)",
        "print(sum(stream))",
        "for _ in stream: pass",
        "max(hooks, key=plateau.log)",
        "writer = hooks[0]\nwriter.train()",
    ],
)
def test_other_code_may_change_the_state(code):
    assert judge(code) is Trailing.MAY_CHANGE_STATE


@pytest.mark.parametrize("code", ["plateau.log(loss)", "plateau.info()", "plateau.item()", "sleep(1)", "log(step)"])
def test_a_harmless_name_is_no_evidence(code):
    assert judge(code) is Trailing.MAY_CHANGE_STATE


def test_the_code_after_an_inner_loop_counts_only_for_the_outer_one():
    assert judge("", "scheduler.step()") is Trailing.EMPTY
    assert judge("", "scheduler.step()", depth=2) is Trailing.MAY_CHANGE_STATE
    assert judge("", "print(epoch)", depth=2) is Trailing.HARMLESS

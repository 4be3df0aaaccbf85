"""Holds a Megatron job before a step, so that a test can send a command."""

from ...faults.cluster import core_of
from ...faults.operator_commands import begin, outcome
from .jobs import DEADLINE_S


def holds(*steps):
    return [f"hold:{rank}:{step}" for step in steps for rank in (0, 1)]


def wait_before(job, step):
    job.wait_for(lambda: all((job.home / each).exists() for each in holds(step)), f"step {step}", DEADLINE_S)


def release(job, step):
    (job.home / f"release:{step}").touch()


def save(job, step, *words, action="checkpoint", code=0):
    """Return the output of a command that saves, for ranks that are held before `step`."""

    def is_ordered():
        order = (core := core_of(job)) and core.state.round.orders.order
        return command.poll() is not None or (order and order.saves and order.step == step)

    command = begin(job, action, *words)
    job.wait_for(is_ordered, "the order")
    release(job, step)
    return outcome(command, code)


def saved(job, event):
    return [line["step"] for line in job.log(event)]

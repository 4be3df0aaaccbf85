"""Waits for a round's checkpoints after the training function has returned."""

from collections.abc import Sequence
from functools import partial
from time import monotonic

from .handle import Saving
from .pipeline import Pipeline

LOG_WAIT_AFTER_S = 10.0
"""How long the wait lasts before it logs which checkpoints are pending."""


def await_checkpoints(pipeline: Pipeline, total_s: float | None) -> list[str]:
    """Wait until the pending checkpoints are durable. Log and return one message for each that is not.

    total_s: the total timeout; None waits until nothing has been written for `save_timeout`.
    """
    began = monotonic()
    limit_s = pipeline.settings.save_timeout if total_s is None else total_s
    savings = pipeline.pending.recent()
    if limit_s > LOG_WAIT_AFTER_S and not all(saving.wait(LOG_WAIT_AFTER_S) for saving in savings):
        is_total = total_s is not None or pipeline.settings.save_is_total
        pipeline.log("warning", _describe_wait(savings, limit_s, is_total=is_total))
    if total_s is not None:
        _wait_for_all(savings, began + total_s - monotonic())
    elif not _wait_for_all(savings, 0.0):
        pipeline.await_writer(partial(_wait_for_all, savings), limit_s)
    late_steps = [saving.step for saving in savings if not saving.done]
    messages = [f"step {step} was not durable {limit_s:g} s after the end (save_timeout)" for step in late_steps]
    for message in messages:
        pipeline.log("error", message)
    # Rank 0 hosts the store, from which slower ranks have yet to read who writes what.
    if pipeline.replicas is not None and pipeline.current_context().rank == 0:
        pipeline.replicas.wait_for_readers()
    return messages


def _wait_for_all(savings: Sequence[Saving], limit_s: float) -> bool:
    until = monotonic() + limit_s
    return all(saving.wait(until - monotonic()) for saving in savings)


def _describe_wait(savings: Sequence[Saving], limit_s: float, *, is_total: bool) -> str:
    steps = ", ".join(str(saving.step) for saving in savings if not saving.done)
    limit = f"{limit_s:g} s (save_timeout)"
    if not is_total:
        limit += " without progress"
    return f"the training code has returned; waiting up to {limit} for its checkpoints: step {steps}"

"""Connects the training function to the probe of `perdure rehearse`, if this process is a rank of a rehearsal."""

import os
from collections.abc import Callable
from typing import Any

from ..rehearsal import PLAN_VARIABLE
from .failure import is_user_code
from .round import Round, RoundFunction, set_observer

Function = RoundFunction


def rehearsed(function: Function, number: int, is_stopping: Callable[[], bool]) -> Function:
    """Return what a round calls to run the script's resilient function number `number`. In a job, that is `function`.

    is_stopping: returns whether the ranks have begun to agree on a stop.
    """
    if PLAN_VARIABLE not in os.environ:
        return function
    from ..rehearsal.probe import probe_of_process  # imports torch
    from .rescue.transfers import await_backup

    probe = probe_of_process(is_user_code, await_backup)

    def run_observed(round: Round) -> Any:
        try:
            set_observer(round, probe)
            return probe.run(function, number, is_stopping, round)
        finally:
            set_observer(round, None)

    return run_observed

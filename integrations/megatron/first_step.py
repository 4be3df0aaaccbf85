"""Gives each pass of a round's first step the time that it would have under torchrun.

A pipeline's stages compile their kernels one after another, so the first step can take over an hour. The backward
kernels compile in autograd's thread, while the main thread is blocked. Under torchrun, the only limit is the timeout of
the collectives, which Bridge's recipes raise for this step.

The passes are no pauses. A pause would also protect a stopped process, and would hide the step from learned timeouts.
"""

import functools
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from ...worker_runtime.training.boundary.phases import pass_limit_s
from ...worker_runtime.training.runtime_notes import Pass, limit_passes, note_pass

_PACKAGE = "megatron.core.pipeline_parallel"
_PASSES = {
    (f"{_PACKAGE}.schedules", "forward_step"): Pass.FORWARD,
    (f"{_PACKAGE}.schedules", "backward_step"): Pass.BACKWARD,
    (f"{_PACKAGE}.combined_1f1b", "combined_forward_backward_step"): Pass.OVERLAPPED,
}


@contextmanager
def first_step(round: Round, collective_s: float) -> Generator[None]:
    """Follow the passes that run in a `with` block. collective_s: the timeout of Megatron's collectives"""
    with Patches() as patches:
        limit_passes(round, pass_limit_s(round, collective_s))
        patches.callback(limit_passes, round, 0)
        for (module_name, name), kind in _PASSES.items():
            module = sys.modules.get(module_name)
            if hasattr(module, name):
                patches.decorate(module, name, functools.partial(_noting, round, kind))
        yield


def _noting(round: Round, kind: Pass, function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def run_pass(*args: Any, **kwargs: Any) -> Any:
        note_pass(round, kind)
        try:
            return function(*args, **kwargs)
        finally:
            note_pass(round, None)

    return run_pass

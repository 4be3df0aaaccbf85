"""The health checks of a rank's process after a round. The agent checks the hardware (`agent/health/`).

A failure raises `ProcessUnusable`, and the process is replaced.
"""

import sys
from collections.abc import Sequence

from ....protocol.host.notes import described
from ...collectives.teardown import ProcessUnusable
from ...collectives.timed_calls import Hook, call_with_timeout, name_of

CHECK_LIMIT_S = 60.0
"""How long one health check may take."""


def run_user_checks(checks: Sequence[Hook]) -> None:
    """Run the user's health checks, which fail by raising an exception or returning False."""
    for hook in checks:
        if _call(name_of(hook), hook) is False:
            raise ProcessUnusable(f"health check {name_of(hook)} failed")


def check_cuda_contexts(devices: Sequence[int]) -> None:
    """Check the process's GPUs for a sticky CUDA error."""
    if devices:
        cuda = sys.modules["torch.cuda"]
        _call("cuda", lambda: [cuda.synchronize(device) for device in devices])


def _call(name: str, check: Hook) -> object:
    """Return the result of `check`. Raises ProcessUnusable if it raises or takes too long."""
    try:
        return call_with_timeout(check, CHECK_LIMIT_S, f"health check {name}")
    except Exception as error:
        raise ProcessUnusable(f"health check {name} failed: {described(error)}") from error

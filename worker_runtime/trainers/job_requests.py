"""The functions with which a training script sends requests to its job's controller."""

import os
import select
from collections.abc import Mapping
from contextlib import suppress

from ...protocol.config.bridge import map_bridge
from ...protocol.config.rules import ConfigurationError, Violation
from ...protocol.config.values import PathContext
from ...protocol.control.script_requests import RestartRequest, ScriptSettings
from ...protocol.host.text import USER_TEXT_LIMIT, shortened
from ...protocol.messages.codec import encode_rank
from ..rank.supervision import NotSupervised, supervision

SEND_LIMIT_S = 60.0


def configure(settings: Mapping[str, object]) -> None:
    """Set the job's settings from the script. Call this on all ranks, before the resilient function.

    The launcher wins: a setting that perdure.toml, the environment or the command line gives keeps that value, and one
    log line reports the difference. A setting that cannot take effect any more ends the job with code 78 and names the
    launcher's option. Each call replaces the settings of the previous one. Without `perdure run`, nothing is set.

    Args:
        settings: Values as in perdure.toml, by name, including Megatron Bridge's names and tables. None means `off`.

    Raises:
        ConfigurationError: If a name or a value is invalid.

    Example:
        ```python
        perdure.configure({"soft_timeout": args.timeout, "world_size_multiple_of": args.tensor_parallel})
        train()
        ```
    """
    mapped = map_bridge(settings, PathContext(os.getcwd(), dict(os.environ)))
    wrong = [Violation((), error.rule, error.fix, f"{field} = {field.given!r}") for field, error in mapped.wrong]
    if wrong:
        raise ConfigurationError(wrong)
    with suppress(NotSupervised):
        _send(ScriptSettings(mapped.values, tuple(mapped.ignored)))


def exclude_node(reason: str) -> None:
    """Leave this rank's node out of the job from the next restart on. The current round continues.

    Args:
        reason: The explanation for the job's log.

    Raises:
        NotSupervised: If the script runs without `perdure run`.

    Example:
        ```python
        if not scratch_disk_works():
            perdure.exclude_node("the scratch disk has failed")
            raise OSError("cannot write to the scratch disk")
        ```
    """
    _send(RestartRequest(ends_job=False, reason=shortened(reason, USER_TEXT_LIMIT)))


def forbid_restart(reason: str) -> None:
    """Make the job end with code 1 at its next fault, instead of restarting. The current round continues.

    Args:
        reason: The explanation for the job's log.

    Raises:
        NotSupervised: If the script runs without `perdure run`.

    Example:
        ```python
        if not dataset_is_complete():
            perdure.forbid_restart("the dataset is incomplete")
            raise ValueError("a shard of the dataset is missing")
        ```
    """
    _send(RestartRequest(ends_job=True, reason=shortened(reason, USER_TEXT_LIMIT)))


def _send(message: ScriptSettings | RestartRequest) -> None:
    """Send one packet to the agent. Packets are atomic, so the runtime may be using the same socket."""
    descriptor = supervision().socket_fd
    waiter = select.poll()
    waiter.register(descriptor, select.POLLOUT)
    if not waiter.poll(SEND_LIMIT_S * 1000):
        raise TimeoutError(f"the agent has not read any message for {SEND_LIMIT_S:g} s")
    os.write(descriptor, encode_rank(message))

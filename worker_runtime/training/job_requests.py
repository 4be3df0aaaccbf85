"""The functions with which a training script sends requests to its job's controller."""

import errno
import os
import select
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from operator import index
from typing import cast

from ...protocol.config.bridge import LEFT_AT_DEFAULT, map_bridge
from ...protocol.config.knobs import Value
from ...protocol.config.rules import ConfigurationError, Violation
from ...protocol.config.values import PathContext
from ...protocol.control.script_requests import (
    MARKS,
    CalculatedTimeouts,
    CommandLimits,
    FrameworkCheckpoint,
    FrameworkSave,
    InexactResumes,
    OwnCheckpointsDeclared,
    PlannedSteps,
    RestartRequest,
    ScriptSettings,
    TeardownBegun,
    TrainingPhase,
    WarmUpDeclined,
    WarmUpProgress,
)
from ...protocol.errors import PerdureError
from ...protocol.host.files import FULL, free_space
from ...protocol.host.text import USER_TEXT_LIMIT, clean, shortened
from ...protocol.log_events.processes import RankEvent
from ...protocol.messages.codec import encode_rank
from ...protocol.messages.log_line import LogLine
from ...protocol.reports.first_vote import FirstVote
from ...protocol.skips import SkipOptions
from ..rank.link.supervision import NotSupervised, supervision

SEND_LIMIT_S = 60.0

_Request = (
    ScriptSettings
    | RestartRequest
    | FrameworkCheckpoint
    | FrameworkSave
    | OwnCheckpointsDeclared
    | CommandLimits
    | PlannedSteps
    | TrainingPhase
    | TeardownBegun
    | WarmUpProgress
    | WarmUpDeclined
    | CalculatedTimeouts
    | InexactResumes
    | FirstVote
    | SkipOptions
    | LogLine
)


def configure(settings: Mapping[str, object]) -> None:
    """Set the job's settings from the script. Call this on all ranks, before the resilient function.

    The launcher wins: a setting that perdure.toml, the environment or the command line gives keeps that value, and one
    log line reports the difference. A setting that is read before the script starts, such as `notify_command`, gets a
    warning that names the launcher's option. A checkpoint directory that comes after the first round has begun ends the
    job with code 78. Each call replaces the settings of the previous one. Without `perdure run`, nothing is set.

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
    settings = dict(settings)
    marks = {name: cast(Value, value) for name in MARKS if (value := settings.pop(name, None))}
    left_at_default = cast("Container[str]", settings.pop(LEFT_AT_DEFAULT, ()))
    mapped = map_bridge(settings, PathContext(os.getcwd(), dict(os.environ)))
    wrong = [Violation((), error.rule, error.fix, f"{field} = {field.given!r}") for field, error in mapped.wrong]
    if wrong:
        raise ConfigurationError(wrong)
    ignored = tuple(field for field in mapped.ignored if field not in left_at_default)
    _send_if_supervised(ScriptSettings({**mapped.values, **marks}, ignored))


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


class ScriptRefused(PerdureError, RuntimeError):
    """perdure could not resume the script as it is written."""


def refuse_script(reason: str) -> ScriptRefused:
    """Return the error that ends the job with code 1. Even if the script catches it, the job does not restart."""
    _send_if_supervised(RestartRequest(ends_job=True, reason=shortened(reason, USER_TEXT_LIMIT), is_refusal=True))
    return ScriptRefused(reason)


def refuse_command(reason: str, *, if_printed: str) -> None:
    """End the job with code 78 if this rank's recent stderr matches the regular expression `if_printed`."""
    reason = shortened(reason, USER_TEXT_LIMIT)
    _send_if_supervised(RestartRequest(ends_job=True, reason=reason, is_refusal=True, if_printed=if_printed))


def report_checkpoint(
    step: int, *, seconds: float | None = None, nbytes: int = 0, path: str | os.PathLike[str] = ""
) -> None:
    """Report a complete durable checkpoint that perdure did not write, for the log, the status and the metrics.

    Call this on one rank. perdure neither loads nor deletes it. Without `perdure run`, nothing is reported.

    Args:
        step: The step of the checkpoint.
        seconds: How long the save took. None means that the checkpoint existed before this round.
        nbytes: Its size, if known.
        path: Its absolute path or its URL, for `notify_on=checkpoint`.

    Raises:
        TypeError: If `step` or `nbytes` is not an integer.

    Example:
        ```python
        began = time.monotonic()
        trainer.save_checkpoint()
        if round.rank == 0:
            perdure.report_checkpoint(step, seconds=time.monotonic() - began)
        ```
    """
    duration = None if seconds is None else float(seconds)
    _send_if_supervised(FrameworkCheckpoint(index(step), _round(), index(nbytes), duration, path=os.fspath(path)))


def report_checkpoint_in(
    directories: list[str],
    step: int,
    *,
    seconds: float | None = None,
    nbytes: int = 0,
    is_kept: bool = False,
    path: str = "",
) -> None:
    """Like `report_checkpoint`, for a framework that resumes from `directories`, which a requeue must then find."""
    has_url = any("://" in directory for directory in directories)  # perdure may not support it
    paths = () if has_url else tuple(map(os.path.abspath, directories))
    report = FrameworkCheckpoint(step, _round(), nbytes, seconds, directories=paths, is_kept=is_kept, path=path)
    _send_if_supervised(report)


def report_added_checkpoint(step: int, path: str, *, seconds: float, nbytes: int) -> None:
    """Like `report_checkpoint`, for one that the framework has written at perdure's request and that stays on disk."""
    _send_if_supervised(FrameworkCheckpoint(step, _round(), nbytes, seconds, free_space(path), path=path))


def report_partial_checkpoint(
    step: int, *, seconds: float, nbytes: int, is_last: bool, is_kept: bool, path: str
) -> None:
    """Like `report_checkpoint`, for one that lacks a part of the state. is_last: no step is left to train."""
    report = FrameworkCheckpoint(
        step, _round(), nbytes, seconds, lacks_state=True, is_last=is_last, is_kept=is_kept, path=path
    )
    _send_if_supervised(report)


def report_unfinished_checkpoint(step: int) -> None:
    """Report that a fault has interrupted the framework's save of `step`, so that the job counts it as missing."""
    _send_if_supervised(FrameworkCheckpoint(step, _round(), is_unfinished=True))


def report_pending_save(step: int, directory: str, *, is_stalled: bool = False) -> None:
    """Report the framework's oldest unfinished save, so that the job can name it."""
    _send_if_supervised(FrameworkSave(step, _round(), shortened(directory, USER_TEXT_LIMIT), is_stalled))


def report_failed_save(step: int, directory: str, why: str, *, rank: int, error_number: int | None) -> None:
    """Report that the framework could not store `step` because of an error on `rank`, and that training continues."""
    why = shortened(clean(why), USER_TEXT_LIMIT)
    directory = shortened(directory, USER_TEXT_LIMIT)
    is_full = error_number in FULL
    lacks_file = error_number == errno.ENOENT
    _send_if_supervised(
        FrameworkSave(step, _round(), directory, error=why, rank=rank, is_full=is_full, lacks_file=lacks_file)
    )


def report_last_step(step: int) -> None:
    """Report the step at which the training is planned to end."""
    _send_if_supervised(PlannedSteps(_round(), step))


def report_training_phase(
    *, has_ended: bool, step: int = -1, may_be_training: bool = False, keeps_global_batch: bool = False
) -> None:
    """Report that the training has begun or ended, so that the job notices a restart that skips the rest of it."""
    _send_if_supervised(TrainingPhase(_round(), has_ended, index(step), may_be_training, keeps_global_batch))


def report_teardown() -> None:
    """Report that only the framework's teardown is left, so that the job does not keep restarting for a hang there."""
    _send_if_supervised(TeardownBegun(_round()))


def report_warm_up(rank: int, *, is_running: bool) -> None:
    """Report that the pass of `warm_up_stages` begins or has ended, so that a failure in it counts against no rank."""
    _send_if_supervised(WarmUpProgress(_round(), rank, is_running))


def decline_warm_up(rank: int, reason: str) -> None:
    """Report from rank 0 why `warm_up_stages` has no effect. The job logs that once."""
    if rank == 0:
        _send_if_supervised(WarmUpDeclined(shortened(clean(reason), USER_TEXT_LIMIT)))


def report_inexact_resumes(reason: str) -> None:
    """Report that a resume would differ or be refused, so that the job makes no preventive move."""
    _send_if_supervised(InexactResumes(_round(), shortened(clean(reason), USER_TEXT_LIMIT)))


def report_first_vote(step: int, missing: tuple[int, ...]) -> None:
    """Report that a vote has long been waiting for the `missing` ranks, or without any, that it is complete."""
    _send_if_supervised(FirstVote(_round(), step, missing))


def report_skip_options(options: SkipOptions) -> None:
    _send_if_supervised(options)


def report_warning(text: str) -> None:
    """Write a warning to the job's log, unless any process of the job has written the same one before."""
    _send_if_supervised(LogLine.of(RankEvent(text, level="warning"), once=True))


def report_detail(text: str) -> None:
    """Like `report_warning`, for a line that needs no action and so stays off the console."""
    _send_if_supervised(LogLine.of(RankEvent(text, level="debug"), once=True))


def declare_own_checkpoints(*, new_processes: bool = False) -> None:
    """Declare that the trainer saves by itself at a stop, and calls `report_checkpoint`. Call this on one rank.

    A stop without that checkpoint then ends the job with code 99 instead of 0. The declaration lasts for one round.

    Args:
        new_processes: Replace all processes at the next restart, for a trainer that keeps state in its process.

    Example:
        ```python
        if round.rank == 0:
            perdure.declare_own_checkpoints(new_processes=True)
        ```
    """
    _send_if_supervised(OwnCheckpointsDeclared(_round(), new_processes))


def limit_commands(
    refusals: Mapping[str, str],
    *,
    saves_itself: bool = False,
    needs_numbers: bool = False,
    unloadable: Iterable[tuple[int, int]] = (),
) -> None:
    """Make the job refuse those of an operator's commands that the trainer would not obey. Call this on one rank.

    The limits last until the next call, or until the resilient function has completed. Without `perdure run`, the call
    has no effect.

    Args:
        refusals: The reason and the fix, by `"checkpoint"`, `"rollback"` or the name of a setting of `perdure set`.
        saves_itself: The trainer writes the durable checkpoints, also when `round.must_save` returns True, and calls
            `report_checkpoint`. `perdure checkpoint` then waits for that report, and `--keep` is refused.
        needs_numbers: The save intervals and `most_recent_k` can be changed only to numbers.
        unloadable: The first and the last step of each range in which the trainer would not resume from a checkpoint
            of an earlier round. A rollback to such a checkpoint is refused.

    Example:
        ```python
        if round.rank == 0:
            perdure.limit_commands({"save": "the exporter reads the former directory: restart the job"})
        ```
    """
    texts = {name: shortened(text, USER_TEXT_LIMIT) for name, text in refusals.items()}
    ranges = tuple((index(a), index(b)) for a, b in unloadable)
    _send_if_supervised(CommandLimits(_round(), texts, bool(saves_itself), bool(needs_numbers), ranges))


def request_timeouts(timeouts: CalculatedTimeouts) -> None:
    _send(timeouts)


def _round() -> int:
    return int(os.environ.get("PERDURE_ROUND", 0))


def _send_if_supervised(message: _Request) -> None:
    with suppress(NotSupervised):
        _send(message)


def _send(message: _Request) -> None:
    """Send one packet to the agent. Packets are atomic, so the runtime may be using the same socket."""
    descriptor = supervision().socket_fd
    waiter = select.poll()
    waiter.register(descriptor, select.POLLOUT)
    if not waiter.poll(SEND_LIMIT_S * 1000):
        raise TimeoutError(f"the agent has not read any message for {SEND_LIMIT_S:g} s")
    os.write(descriptor, encode_rank(message))

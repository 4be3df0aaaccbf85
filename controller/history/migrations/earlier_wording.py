"""Derives the fields that the histories of earlier releases lack from the wording of their messages.

The texts here are stored data, so they stay as they are when a message is reworded. `with_typed_fields` never applies
to a file whose header has `has_typed_fields`, because a user's exception may contain the same words.
"""

import re
from collections.abc import Iterable

from msgspec.structs import replace

from ....protocol.faults import ExpiredTimeout, TimeoutSituation
from ..records import AttemptEnded, HistoryRecord, LoggedLine, RoundFailed

_DYING = "the process has died; its signal or exit code is not known yet"
_STOPPED = "is stopped (SIGSTOP, or a debugger)"
_BUSY = ("skipped: both buffers are in use", "skipped: its only buffer is in use")
_TIMEOUT = re.compile(
    r"\((?P<setting>rank_section_timeouts|distributed_timeout_minutes"
    r"|(?:soft|hard|section_warmup|rank_out_of_section|initial_rank_heartbeat|rank_heartbeat|output|completion|barrier"
    r"|startup|forming|exit|heartbeat|controller)_timeout)(?:: (?P<section>[\w.-]+))?[=)]"
)
"""Matches `(soft_timeout=60)`, `(exit_timeout)` and `(rank_section_timeouts: eval=5)`."""
_SCRIPTS_SAVE = re.compile(r"settings from the script:(?:.*?,)?? (?:save|trainer_save_dir) = (.+?)(?:, \w+ = |$)")
_SITUATIONS = {
    "no optimizer step": TimeoutSituation.NO_OPTIMIZER_STEP,
    "no answer to the abort": TimeoutSituation.UNANSWERED_ABORT,
    "after a pause of": TimeoutSituation.AFTER_PAUSE,
}


def with_typed_fields(record: HistoryRecord) -> HistoryRecord:
    """Return the record of an earlier release with the fields that the model and the views read."""
    match record:
        case RoundFailed():
            return replace(
                record,
                was_stopped=_STOPPED in record.hang,
                awaits_exit=record.cause.message == _DYING,
                cause=replace(record.cause, timeout=_timeout_in(record.cause.message)),
                kill_timeouts={rank: _kill_timeout(why) for rank, why in record.killed.items()},
            )
        case AttemptEnded():
            return _typed_end(record)
        case LoggedLine(event="save_failed"):
            is_busy = any(text in record.text for text in _BUSY)
            return replace(record, fields={**record.fields, "busy": is_busy})
        case LoggedLine(event="chaos"):
            obstacle = record.text.partition("did not strike: ")[2]
            return replace(record, fields={**record.fields, "cause": obstacle})
        case LoggedLine(event="ending"):
            reason = record.text.partition(": ")[2].partition("\n")[0]
            return replace(record, fields={**record.fields, "reason": reason})
        case _:
            return record


def save_of_script(settings_lines: Iterable[LoggedLine]) -> str:
    """Return the checkpoint directory that the script has named, in a history without a `TrainingMark`."""
    matches = (_SCRIPTS_SAVE.match(line.text) for line in settings_lines)
    return next((match[1] for match in matches if match and match[1] != "off"), "")


def _typed_end(end: AttemptEnded) -> AttemptEnded:
    """Return the end of an attempt, from a history or a verdict, with the fields that its reason implies."""
    if end.completes_training is None:
        is_complete = not end.code and end.reason.startswith("completed") and "(exit_interval=" not in end.reason
        end = replace(end, completes_training=is_complete)
    first_line = end.reason.partition("\n")[0]
    return replace(end, timeout=_timeout_in(first_line))


def _timeout_in(message: str) -> ExpiredTimeout | None:
    named = _TIMEOUT.search(message)
    if named is None:
        return None
    situation = next((situation for phrase, situation in _SITUATIONS.items() if phrase in message), None)
    return ExpiredTimeout(named["setting"], named["section"], situation)


def _kill_timeout(why: str) -> ExpiredTimeout:
    """Return the timeout of a kill, labelled with the reason's last parentheses. An unknown setting is empty."""
    label = why
    if why.endswith(")"):
        label = why.removesuffix(")").rpartition("(")[2]
    timeout = _timeout_in(why) or ExpiredTimeout(setting="")
    return replace(timeout, label=label)

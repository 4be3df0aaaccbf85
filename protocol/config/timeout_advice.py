"""What a user can do when a timeout has fired.

A message about an expired timeout names the setting in parentheses, as in `no progress for 61 s (soft_timeout=60)` or
`no exit within 300 s (exit_timeout)`. The log and `perdure inspect` append the advice for that setting when they show
the message, so that the advice is not sent and stored once for every rank.

The advice is the same for every user, so it names options and no call of a hand-written loop.
"""

import re

# The situations that have their own advice. A message about one is built from its phrase.
NO_OPTIMIZER_STEP = "no optimizer step"
UNANSWERED_ABORT = "no answer to the abort"
AFTER_PAUSE = "after a pause of"

_DECLARE = "declare the long work as a pause, such as loop.evaluating() (see HANG in docs/log.md)"
_NO_PROGRESS = (
    "if the job was healthy, raise --soft-timeout and --hard-timeout (both must stay below --barrier-timeout), or "
    + _DECLARE
)

_LONGER_EVALUATION = "an evaluation or sampling gets more time with --rank-section-timeouts eval=SECONDS"

_ADVICE = {
    "soft_timeout": _NO_PROGRESS,
    "hard_timeout": _NO_PROGRESS,
    "rank_section_timeouts": (
        "if the job was healthy, raise the timeout with --rank-section-timeouts {section}=SECONDS, or " + _DECLARE
    ),
    "section_warmup_timeout": f"if the job was healthy, raise --section-warmup-timeout, or {_DECLARE}",
    "rank_out_of_section_timeout": f"if the job was healthy, raise --rank-out-of-section-timeout, or {_DECLARE}",
    "initial_rank_heartbeat_timeout": f"if the job was healthy, raise --initial-rank-heartbeat-timeout, or {_DECLARE}",
    "rank_heartbeat_timeout": (
        f"if the job was healthy, send heartbeats more often, raise --rank-heartbeat-timeout, or {_DECLARE}"
    ),
    "distributed_timeout_minutes": "if another rank was still working, raise Megatron's distributed_timeout_minutes",
    "output_timeout": "if the job was healthy, print and flush output more often, or raise --output-timeout",
    "completion_timeout": f"if the rank was still working, raise --completion-timeout, or {_DECLARE}",
    "barrier_timeout": "if the rank needs longer to clean up or to start a round, raise --barrier-timeout",
    "startup_timeout": "if the script needs longer to start, raise --startup-timeout",
    "forming_timeout": "if nodes or ranks need longer to start, raise --forming-timeout",
    "exit_timeout": "if threads or exit handlers of the script need longer, raise --exit-timeout",
    "heartbeat_timeout": "if the node was only slow or briefly unreachable, raise --heartbeat-timeout",
    "controller_timeout": "if the controller needs longer to come back, raise --controller-timeout",
}

_NAMED = re.compile(rf"\((?P<setting>{'|'.join(_ADVICE)})(?:: (?P<section>[\w.-]+))?[=)]")


def advice_for(message: str) -> str:
    """Return advice for the user on the first timeout setting that `message` names; empty if it names none."""
    named = _NAMED.search(message)
    if named is None:
        return ""
    if NO_OPTIMIZER_STEP in message:  # an unmodified script cannot declare its work
        return "if the job was healthy, raise --soft-timeout above the time of its longest save or export"
    if UNANSWERED_ABORT in message:
        return "if the node was only slow or briefly unreachable, set --heartbeat-timeout, which then applies in full"
    advice = _ADVICE[named["setting"]].format(section=named["section"] or "NAME")
    if AFTER_PAUSE in message:
        return f"{advice}; {_LONGER_EVALUATION}"
    return advice


def with_advice(message: str) -> str:
    """Append the advice for the timeout that the first line of `message` names, if any, to that line."""
    line, newline, rest = message.partition("\n")
    advice = advice_for(line)
    return f"{line.removesuffix(':')}; {advice}{newline}{rest}" if advice else message

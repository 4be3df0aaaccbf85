"""What a user can do when a timeout has fired.

A message about an expired timeout comes with an `ExpiredTimeout`. The log and `perdure inspect` append the advice for
it when they show the message, so that the advice is not sent and stored once for every rank.

The advice is the same for every user, so it names options and no call of a hand-written loop.
"""

from ..faults import ExpiredTimeout, TimeoutSituation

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
    "distributed_timeout_minutes": "if a rank was still working, raise Megatron's distributed_timeout_minutes",
    "output_timeout": "if the job was healthy, print and flush output more often, or raise --output-timeout",
    "completion_timeout": f"if the rank was still working, raise --completion-timeout, or {_DECLARE}",
    "barrier_timeout": "if the rank needs longer to clean up or to start a round, raise --barrier-timeout",
    "startup_timeout": "if the script needs longer to start, raise --startup-timeout",
    "forming_timeout": "if nodes or ranks need longer to start, raise --forming-timeout",
    "exit_timeout": "if threads or exit handlers of the script need longer, raise --exit-timeout",
    "heartbeat_timeout": "if the node was only slow or briefly unreachable, raise --heartbeat-timeout",
    "controller_timeout": "if the controller needs longer to come back, raise --controller-timeout",
}


def advice_for(timeout: ExpiredTimeout | None) -> str:
    """Return advice for the user on `timeout`; empty if there is none."""
    if timeout is None or timeout.setting not in _ADVICE:
        return ""
    advice = _ADVICE[timeout.setting].format(section=timeout.section or "NAME")
    match timeout.situation:
        case TimeoutSituation.NO_OPTIMIZER_STEP:  # an unmodified script cannot declare its work
            return "if the job was healthy, raise --soft-timeout above the time of its longest save or export"
        case TimeoutSituation.UNANSWERED_ABORT:
            return (
                "if the node was only slow or briefly unreachable, set --heartbeat-timeout, which then applies in full"
            )
        case TimeoutSituation.AFTER_PAUSE:
            return f"{advice}; {_LONGER_EVALUATION}"
        case TimeoutSituation.HOLDS_GIL:  # more time would not help
            return ""
        case None:
            return advice


def with_advice(message: str, timeout: ExpiredTimeout | None) -> str:
    """Append the advice for `timeout`, if any, to the first line of `message`."""
    line, newline, rest = message.partition("\n")
    advice = advice_for(timeout)
    return f"{line.removesuffix(':')}; {advice}{newline}{rest}" if advice else message

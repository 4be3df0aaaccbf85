"""Detects hangs of unmodified scripts by their lack of output, which even a script without torch provides.

Most scripts print on one rank only, and perdure does not know which. So the timeout applies to the whole job: each
agent's heartbeat reports how long its ranks have had no output. A timeout ends the round like any other fault. The
silence does not show which rank hangs, so the fault names a rank only if that rank's process is stopped.
"""

from msgspec.structs import replace

from .....protocol.config.knobs import OFF
from .....protocol.faults import ExpiredTimeout, FaultKind
from .....protocol.log_events.job import WatchEvent
from .....protocol.reports.position import STOPPED
from ...saves.tracking import missed_saves
from ...state.blame import FaultReport
from ...state.events import ProgressReported
from ...state.explanation import Explanation
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION
from . import file_systems


def wants_beats(job: JobState) -> bool:
    """Whether `output_timeout` is being enforced, which needs the ranks' heartbeats."""
    return job.settings.output_timeout != OFF and job.phase in IN_THE_FUNCTION and job.round.is_unmodified_script


def log_coverage(job: JobState) -> None:
    """Log at the start of an unmodified script whether its hangs are detected."""
    if not job.round.is_unmodified_script or job.round.index:
        return
    limit = job.settings.output_timeout
    soft_s = job.settings.soft_timeout
    if limit == OFF and job.settings.observe_script:
        text = "this unmodified script is observed: if its optimizer steps stop"
        if "soft_timeout" in job.sources and soft_s != OFF and not job.settings.observe_only:
            text = f"{text} for {soft_s:g} s, and no batch or collective ends, all ranks restart (soft_timeout)"
        else:
            text = f"{text}, the suspected rank is logged; a restart needs --soft-timeout or RankMonitorClient"
    elif limit == OFF:
        text = "hangs are not watched in this unmodified script, unless it reports to RankMonitorClient"
        text = f"{text}; set --output-timeout to restart it when it prints nothing for that long"
    else:
        text = f"hangs are watched in this unmodified script: all ranks restart if none prints for {limit:g} s"
        text = f"{text} (output_timeout)"
    job.log(WatchEvent(text))


def on_heartbeat(job: JobState, event: ProgressReported) -> None:
    round = job.round
    if wants_beats(job) and event.agent in round.assignments_of:
        round.hang.heartbeat_at[event.agent] = job.now
        # This keeps the oldest heartbeat first, so that `check_output` needs no scan.
        round.hang.heartbeat_at.move_to_end(event.agent)
        round.hang.printed_at = max(round.hang.printed_at, job.now - event.quiet_s)
    missed_saves.beaten(job, event)


def check_output(job: JobState) -> bool:
    """Record a hang if no rank has written output for `output_timeout`."""
    round = job.round
    limit = job.settings.output_timeout
    if (
        limit == OFF
        or round.faults.reports
        or not round.is_unmodified_script
        # An agent that has not reported yet may have the one rank that prints.
        or len(round.hang.heartbeat_at) < len(round.assignments_of)
    ):
        return False
    # Measure only up to the oldest heartbeat, because later output may not have been reported yet.
    silent_s = next(iter(round.hang.heartbeat_at.values())) - round.hang.printed_at
    if silent_s < limit or not file_systems.may_expire(job):
        return False
    text = f"no rank has printed anything for {silent_s:.0f} s (output_timeout={limit:g})"
    timeout = ExpiredTimeout("output_timeout")
    # Every fault needs a slot, so it is filed under rank 0. `of_job` keeps the blame from that rank.
    fault = round.new_fault(0, FaultKind.SOFT_HANG, text, stale_s=silent_s, of_job=True, timeout=timeout)
    return round.faults.add(fault, 0, job.now)


def explain_silence(job: JobState, silence: FaultReport) -> Explanation:
    """Move the fault `silence` to the first rank that is stopped, if there is one, and return the diagnosis."""
    round = job.round
    fault = silence.fault
    stopped = tuple(sorted(rank for rank, position in round.hang.positions.items() if position.trouble == STOPPED))
    if not stopped and round.size == 1:
        return Explanation((0,), (), f"hangs: {fault.message}")
    if not stopped:
        return Explanation((), (), f"{fault.message}; no rank is stopped, so the rank that hangs is unknown")
    rank = stopped[0]
    del round.faults.reports[fault.slot, fault.generation]
    message = f"{STOPPED}, and {fault.message}"
    slot = round.assignments[rank].slot
    own = replace(fault, slot=slot, generation=round.generations[rank], message=message, of_job=False)
    round.faults.add(own, rank, silence.at)
    return Explanation(stopped, (), f"{'hangs' if len(stopped) == 1 else 'hang'}: {fault.message}")

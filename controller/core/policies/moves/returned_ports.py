"""Restarts in new processes once a port works again that NCCL has skipped, as after the reboot of a switch.

The agents find such ports (`worker_runtime/agent/health/returned_ports.py`). Until a restart, the port's GPU shares
another adapter, and the whole job waits for it.

Rules:
1. The restart is a preventive move that needs no hot spare. It has that move's conditions, and shares its hourly limit.
2. While a condition fails, the ranks stay, and the round has one warning.
3. A job on one node does not use its ports.
"""

from .....protocol.host.text import first_few
from .....protocol.log_events.faults import NotMovedEvent
from .....protocol.reports.node_health import HealthUpdate
from ...state.job_state import JobState
from ...state.preventive_moves import PlannedMove
from ..nodes import move_conditions
from ..processes import process_replacement
from . import plans

PORTS_NAMED = 4


def on_update(job: JobState, update: HealthUpdate) -> None:
    state = job.preventive
    if update.round != job.round.index or len(job.round.ranks_on) == 1:
        return
    if not are_reported(job):
        state.returned_ports = {}
        state.ports_round = update.round
        state.reviewed = ()
    if update.returned_ports:
        state.returned_ports[update.agent] = update.returned_ports
    else:
        state.returned_ports.pop(update.agent, None)


def are_reported(job: JobState) -> bool:
    state = job.preventive
    return bool(state.returned_ports) and state.ports_round == job.round.index


def restart_or_warn(job: JobState) -> bool:
    """Call this while the job trains, and has no stop under way. Return whether a restart is planned."""
    state = job.preventive
    why = f"NCCL has skipped a port that works again ({_describe(job)})"
    refusal = (
        move_conditions.why_no_restart(job)
        or move_conditions.why_not_now(job)
        or _why_no_new_processes(job)
        or plans.plan_restart(job, why)
    )
    if not refusal:
        # The restart of `perdure reload` would also take the edited code.
        job.budget.recovery.renew_after(job.round.index)
        move_conditions.note_planned(job, PlannedMove(why, {}))
        return True
    if state.ports_warned_round != job.round.index:
        state.ports_warned_round = job.round.index
        nodes = sorted({job.roster.agents[name].node for name in state.returned_ports})
        text = f"{why}, which may slow down every step until new processes start; the ranks stay, because {refusal}"
        job.log(NotMovedEvent(text, level="warning", nodes=nodes))
    return False


def _describe(job: JobState) -> str:
    agents = job.roster.agents
    reported = job.preventive.returned_ports.items()
    ports = {f"{port} on {agents[name].node}" for name, ports in reported for port in ports}
    return first_few(sorted(ports), PORTS_NAMED)


def _why_no_new_processes(job: JobState) -> str | None:
    if job.budget.recovery.restarts_processes(job.settings) or process_replacement.may_replace_processes(job):
        return None
    return "new processes may lack the results of an earlier resilient function"

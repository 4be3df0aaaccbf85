"""The *prologue*: the code that a script runs before `pretrain()`, in a job whose launcher has detected Megatron.

The user has not asked for the adapter, and the script may convert a model for hours or never make that call. So until
the first round it is treated as under torchrun:

1. No timeout applies until a rank has made the call. That rank then waits for the others for as long as Megatron would,
   and for at least `forming_timeout`.
2. If a rank fails, all ranks start again, because the others may wait for it in a process group of their own.
3. If all ranks exit with 0, the job is complete.
4. Each later process runs the prologue again. `startup_timeout` rises to a multiple of what the first ones have needed.

A script that trains by other means becomes an unmodified one (`preview.py`). The other way round, these rules apply
from the first call of `pretrain()` in an unmodified script (`phases/late_settings.py`).
"""

from collections.abc import Iterator
from dataclasses import replace

import msgspec

from .....protocol.control.script_requests import PEER_WAIT
from .....protocol.exit_codes import POLICY_CODES, ExitCode
from .....protocol.faults import Fault, FaultKind
from .....protocol.log_events.job import ProgramEvent, SettingsEvent
from .....protocol.settings import Settings
from ...agents.intake import NEVER_BEGAN
from ...state import wording
from ...state.job_state import Death, JobState
from ...state.phase import JobPhase, Timer
from ...state.prologue import ProloguePhase
from ...state.roster import ALIVE, SlotRecord, SlotStatus
from ...state.script_errors import is_bug_at_start, uses_nvrx_client
from . import process_replacement

MARGIN = 3.0
"""How many times as long as the first ones a later process may take."""
RESTARTS_BEFORE_SPARES = 2
"""After this many restarts, a job with hot spares treats each slot by itself, and so can leave a node that fails."""

_UNFINISHED = (SlotStatus.STARTING, SlotStatus.AWAITED, SlotStatus.CONDEMNED, SlotStatus.DYING)


def is_running(job: JobState) -> bool:
    return job.phase is JobPhase.FORMING and job.roster.prologue.phase in (ProloguePhase.UNTIMED, ProloguePhase.AWAITED)


def _ranks_with(job: JobState, *standings: SlotStatus) -> Iterator[SlotRecord]:
    """Yield the slots of the previewed ranks that have one of `standings`."""
    assert job.preview is not None
    for standing in standings:
        yield from (record for record in job.roster.census.of[standing] if record in job.preview.rank_of)


def _has_succeeded(record: SlotRecord) -> bool:
    exit = record.state.exit
    return exit is not None and exit.code == 0 and not exit.killed_by


def review(job: JobState) -> bool:
    """Hold back the timeouts of the start while the ranks run their prologue. Return whether the job has ended."""
    preview = job.preview
    prologue = job.roster.prologue
    if preview is None or job.awaits_reconnection:
        return False
    if prologue.phase is ProloguePhase.NOT_BEGUN and preview.assignments[0].agent.is_framework_detected:
        begin(job)
    if not is_running(job):
        return False
    prologue.longest_s = max(prologue.longest_s, job.age_s - prologue.began_s)
    job.disarm(Timer.ENOUGH)

    ranks = preview.assignments.values()
    if len(job.roster.census.of[SlotStatus.DEAD]) >= preview.size and all(map(_has_succeeded, ranks)):
        return job.end(ExitCode.COMPLETED, "all ranks have exited with code 0, without a call of pretrain()")
    is_finished = not any(_ranks_with(job, *_UNFINISHED)) and not awaits_adapter(job)
    if is_finished or _has_lost_rank(job):
        prologue.phase = ProloguePhase.OVER
        job.arm(Timer.FORMING, job.settings.forming_timeout)
        return False
    if prologue.phase is ProloguePhase.AWAITED:
        return False

    job.disarm(Timer.FORMING)
    if job.roster.census.ready and any(record.standing is SlotStatus.READY for record in ranks):
        prologue.phase = ProloguePhase.AWAITED
        megatrons_s = float(job.script.asked.get(PEER_WAIT) or 0.0)  # pyright: ignore[reportArgumentType]
        job.arm(Timer.FORMING, max(job.settings.forming_timeout, megatrons_s))
    return False


def begin(job: JobState, *, elapsed_s: float = 0.0) -> None:
    job.roster.prologue.phase = ProloguePhase.UNTIMED
    job.roster.prologue.began_s = job.age_s - elapsed_s


def awaits_adapter(job: JobState) -> bool:
    """Whether an agent has yet to learn that the script has called `pretrain()` (`phases/late_settings.py`)."""
    return job.script.unmodified_rounds > 0 and job.roster.has_any(_is_unmodified)


def _is_unmodified(record: SlotRecord) -> bool:
    return record.state.plain and record.standing in ALIVE


def _has_lost_rank(job: JobState) -> bool:
    """Whether a rank will get no further process, so that the others may wait for it forever."""
    return any(not _has_succeeded(record) for record in _ranks_with(job, SlotStatus.LOST, SlotStatus.DEAD))


def _is_failure(death: Death) -> bool:
    has_succeeded = death.fault.kind is FaultKind.EXIT and death.fault.code == 0
    return death.by_itself and not death.record.defect and not has_succeeded


def _is_final(fault: Fault) -> bool:
    """Whether an unmodified script would not be restarted after this exit either."""
    if fault.kind is not FaultKind.EXIT:
        return False
    if fault.code in (*POLICY_CODES, *NEVER_BEGAN):
        return True
    return is_bug_at_start(fault.detail, everywhere=True) or uses_nvrx_client(fault)


def restart_after(job: JobState, deaths: list[Death]) -> list[Death]:
    """Start all ranks again if one has failed in the prologue. Return the deaths to which the usual rules apply."""
    preview = job.preview
    prologue = job.roster.prologue
    if preview is None or not is_running(job):
        return deaths
    # The script may not be written for a hot spare's RANK, so the failure of one must not end the job.
    deaths = [death if death.record in preview.rank_of else replace(death, by_itself=False) for death in deaths]
    failures = [death for death in deaths if _is_failure(death)]
    if any(_is_final(death.fault) for death in failures):
        return deaths
    # The other failures are those of processes that an earlier restart has replaced.
    new = [death for death in failures if death.fault.generation >= death.record.wanted]
    if new and job.roster.not_lost() > preview.size and prologue.restarts >= RESTARTS_BEFORE_SPARES:
        return deaths
    if new:
        _restart(job, new[0])
    return [death for death in deaths if not _is_failure(death)]


def _restart(job: JobState, cause: Death) -> None:
    """Start all ranks again, or end the job if it has no restart left."""
    assert job.preview is not None
    prologue = job.roster.prologue
    text = wording.describe(cause.fault, job.preview.rank_of[cause.record])
    if job.script.forbids_restart:
        job.end(ExitCode.FAILED, f"{text}; not restarting, as {job.script.forbids_restart}")
        return
    limit = job.settings.num_in_job_restarts
    if limit is None:  # no progress can justify further ones
        limit = Settings().num_in_job_restarts or 0
    if prologue.restarts >= limit:
        code = cause.fault.code if cause.fault.kind is FaultKind.EXIT else ExitCode.FAILED
        job.end(code or ExitCode.FAILED, f"{text}; no restart is left (num_in_job_restarts)")
        return
    prologue.restarts += 1
    job.log(ProgramEvent(f"{text}: starting all ranks again", level="warning"))
    for record in job.preview.assignments.values():
        if record.standing in ALIVE:
            process_replacement.replace_process(job, record)
        elif record.standing in (SlotStatus.DYING, SlotStatus.DEAD):
            record.await_generation(record.state.generation + 1)
            job.touch(record.agent)
    begin(job)


def is_longer_than_allowed(job: JobState) -> bool:
    """Whether the prologue is over, and `startup_timeout` would not do for a later process."""
    if job.phase is JobPhase.FORMING or "startup_timeout" in job.operator.values:
        return False
    return MARGIN * job.roster.prologue.longest_s > job.settings.startup_timeout


def raise_startup_timeout(job: JobState) -> bool:
    took_s = job.roster.prologue.longest_s
    limit_s = MARGIN * took_s
    job.settings = msgspec.structs.replace(job.settings, startup_timeout=limit_s)
    job.script.changed = job.script.changed | {"startup_timeout": limit_s}
    job.touch_all()
    text = f"the script has taken {took_s:.0f} s to reach its training, so a new process gets {limit_s:.0f} s"
    job.log(SettingsEvent(f"{text} (startup_timeout)", brief=""))
    return False

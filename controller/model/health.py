"""Decides whether a job is healthy, and gives the reasons."""

from collections.abc import Iterable, Iterator, Sequence

from ...protocol.exit_codes import ExitCode
from ...protocol.faults import WORLD_SIZE_MISMATCH
from ...protocol.host.text import counted, lasting
from ...protocol.remarks import Topic
from ..core.state import wording
from ..history.attempt import AttemptHistory
from ..history.progress import stall_limit_s
from ..history.records import AttemptEnded, LiveStatus
from ..history.waits import NAMED
from .types import FailedSaves, Health, HealthState, Incident, Reason

SILENCE_LIMIT_S = 20.0
"""A live status of this age means that the controller no longer runs. It allows for caches of shared file systems."""

LONG_WAIT_S = 900.0
"""A start or a recovery that has waited this long for one thing counts as stalled."""

STOPPED_QUIET_S = 4.0
"""Stopped ranks stall a job only after this long without progress, because they may be stopped intermittently."""

FREQUENT_FAULTS, FREQUENT_WITHIN_S, SHORTEST_QUIET_S = 3, 1800.0, 60.0
"""This many incidents within this time degrade a job, until it has run as long as they took, and at least a minute."""

_ON_REQUEST = frozenset({ExitCode.REQUEUE, ExitCode.HANGUP, ExitCode.INTERRUPTED, ExitCode.TERMINATED})
_FINE = frozenset({HealthState.STARTING, HealthState.RUNNING, HealthState.HEALTHY, HealthState.FINISHING})
_SAVE_FAILED = "the latest checkpoint failed: "
_SAVE_SKIPPED = "the latest checkpoint was skipped, because earlier ones are still being written: "


def health_of(
    attempt: AttemptHistory, now: float, failed: Iterable[FailedSaves], incidents: Sequence[Incident], run_dir: str
) -> Health:
    """Return the health of the job whose latest attempt is `attempt`, at the Unix time `now`.

    `run_dir` is a shell word, for the commands that a reason recommends.
    """
    health = _apart_from_saves(attempt, now, incidents, run_dir)
    failing = tuple(_failed_save(each) for each in failed if each.is_failing)
    if failing and health.state in _FINE:
        return Health(HealthState.DEGRADED, (*failing, *health.why), health.problems)
    return Health(health.state, (*health.why[:1], *failing, *health.why[1:]), health.problems)


def _failed_save(failed: FailedSaves) -> Reason:
    prefix = _SAVE_SKIPPED if failed.is_busy else _SAVE_FAILED
    return Reason(prefix + failed.reason, has_path=True)


def _apart_from_saves(attempt: AttemptHistory, now: float, incidents: Sequence[Incident], run_dir: str) -> Health:
    if attempt.end is not None:
        return _after_the_end(attempt.end)
    live = attempt.live
    silent_s = now - attempt.alive_at
    if attempt.is_controller_gone:
        reasons = (Reason(f"the controller has died; its last status is {lasting(silent_s)} old"),)
        if live is not None and live.stopping:  # as after a SIGKILL from Slurm, which waits only for `KillWait`
            reasons += (Reason(f"the job was stopping: {live.stopping}"),)
        return Health(HealthState.UNRESPONSIVE, reasons)
    if silent_s > SILENCE_LIMIT_S:
        why = "it is dead or suspended, or cannot write the run directory"
        return Health(
            HealthState.UNRESPONSIVE, (Reason(f"the controller has been silent for {lasting(silent_s)}: {why}"),)
        )
    if attempt.ending:
        state = HealthState.FINISHING if attempt.ending_code == ExitCode.COMPLETED else HealthState.STOPPED
        return Health(state, (Reason(attempt.ending.partition("\n")[0]),))
    if live is None:
        return Health(
            HealthState.RECOVERING if attempt.rounds else HealthState.STARTING, (Reason("the controller is starting"),)
        )
    if live.stopped and attempt.latest.failure is None and live.at - (live.progress_at or 0.0) > STOPPED_QUIET_S:
        slots = ", ".join(live.stopped[:NAMED]) + (" and more" if len(live.stopped) > NAMED else "")
        return Health(HealthState.STALLED, (Reason(f"stopped by a signal such as SIGSTOP: {slots}"),))
    if not live.waiting_for and any((round.fault or 0.0) > live.at for round in attempt.rounds[-2:]):
        return Health(
            HealthState.RECOVERING, (Reason("a fault has just ended the round"),)
        )  # newer than the live status
    health = _while_waiting(attempt, live) if live.waiting_for else _while_training(attempt, live, incidents, run_dir)
    if live.stopping:
        note = Reason(f"stopping once the last step is saved: {live.stopping}")
        health = Health(health.state, (*health.why, note), health.problems)
    if live.stall:  # before the first step, ranks often wait for one that prepares the data
        stall = Reason(live.stall, has_path=True)
        return Health(HealthState.STALLED if live.progress else health.state, (stall, *health.why))
    if live.lingering and health.state in (*_FINE, HealthState.DEGRADED):  # not stalled, because it may be an upload
        lingering = Reason(live.lingering, has_path=True)
        return Health(HealthState.DEGRADED, (lingering, *health.why), (*health.problems, "lingering"))
    return health


def _after_the_end(end: AttemptEnded) -> Health:
    state = HealthState.FAILED
    if not end.code:
        state = HealthState.COMPLETED
    elif end.code in _ON_REQUEST:
        state = HealthState.STOPPED
    reason = end.reason.partition("\n")[0].removesuffix(":")
    return Health(state, (Reason(f"exit code {end.code}: {reason}"),))


def _while_waiting(attempt: AttemptHistory, live: LiveStatus) -> Health:
    waited_s = live.at - live.waiting_since
    reason = Reason(f"waiting for {live.waiting_for} ({lasting(waited_s)} so far)")
    if waited_s > LONG_WAIT_S and live.phase != "completing":  # a rank may declare long work after its last step
        return Health(HealthState.STALLED, (reason,))
    follows_fault = any(round.failure is not None for round in attempt.rounds[-2:]) and live.progress is None
    if follows_fault or live.disconnected_agents or attempt.latest.failure is not None:
        return Health(HealthState.RECOVERING, (reason,))
    # Between the rounds of a planned restart, the progress is still that of the previous round.
    is_training = live.progress is not None and live.phase != "planning"
    return Health(HealthState.HEALTHY if is_training else HealthState.STARTING, (reason,))


def _while_training(attempt: AttemptHistory, live: LiveStatus, incidents: Sequence[Incident], run_dir: str) -> Health:
    problems = dict(_problems(attempt, live, incidents, run_dir))
    notes = list[Reason]()
    state = HealthState.HEALTHY
    if live.phase == "released":
        state = HealthState.FINISHING
        notes.append(Reason("the training code has returned; the script or its last checkpoint is still finishing"))
    elif (progress_at := live.progress_at) is None:
        state = HealthState.RUNNING
        notes.append(Reason("the ranks have reported no step, so their progress is unknown"))
    elif (quiet_s := live.at - progress_at) > (limit_s := stall_limit_s(_ping_interval_s(attempt, live))):
        quiet = f"no progress for {lasting(quiet_s)}" + (f" after step {live.progress.step}" if live.progress else "")
        if live.at - live.activity_at > limit_s:  # the step after a long evaluation gets the usual time too
            return Health(HealthState.STALLED, (Reason(quiet), *problems.values()))
        if live.is_after_training:  # perdure has declared the pause, not the script
            notes.append(Reason("the training has ended; the rest of the script is still running"))
        elif live.activity:
            notes.append(Reason(f"{quiet}, in a declared `{live.activity}`"))
        else:
            notes.append(Reason(f"{quiet} and declared work"))
    return Health(HealthState.DEGRADED if problems else state, (*problems.values(), *notes), tuple(problems))


def _ping_interval_s(attempt: AttemptHistory, live: LiveStatus) -> float:
    """Return the usual time between pings. Until it is known, the time until the first ping is an upper bound."""
    if live.progress is None or live.step_s is not None:
        return live.ping_interval_s
    entered = attempt.latest.entered
    return 0.0 if entered is None else live.progress.first_at - entered


def _problems(
    attempt: AttemptHistory, live: LiveStatus, incidents: Sequence[Incident], run_dir: str
) -> Iterator[tuple[str, Reason]]:
    """Yield the kind and the description of each problem of a job that trains."""
    if Topic.DIVERGED in live.remarks:
        yield "diverged", Reason("the training has diverged")
    if Topic.FAILING_GPU in live.remarks:
        yield "gpu", Reason("a GPU may fail soon")
    if live.stalled_save:
        yield "save", Reason(live.stalled_save, has_path=True)
    if live.disconnected_agents:
        yield "agents", Reason(f"{counted(live.disconnected_agents, 'agent')} disconnected")
    if live.stragglers:
        yield "stragglers", Reason(f"slow {wording.ranks(live.stragglers)}")
    if live.phase == "released":
        return
    if _fails_frequently(incidents, live.at):
        recent = [each.detected for each in incidents if each.detected >= incidents[-1].detected - FREQUENT_WITHIN_S]
        text = f"{len(recent)} faults in the last {lasting(live.at - recent[0])}"
        yield "faults", Reason(text, command=f"perdure inspect {run_dir}")
    # A size that the trainer has refused is not one that the job has lost.
    accepted = (each for each in attempt.rounds if not each.failure or each.failure.cause.error != WORLD_SIZE_MISMATCH)
    largest = max((each.world_size for each in accepted), default=0)
    if 0 < (size := attempt.latest.world_size) < largest:
        yield "shrunk", Reason(f"the job has shrunk from {largest} ranks to {size}")


def _fails_frequently(incidents: Sequence[Incident], at: float) -> bool:
    if len(incidents) < FREQUENT_FAULTS:
        return False
    took_s = incidents[-1].detected - incidents[-FREQUENT_FAULTS].detected
    return took_s <= FREQUENT_WITHIN_S and at - incidents[-1].detected <= max(took_s, SHORTEST_QUIET_S)

"""Builds the model of a job from its history and live status. Pure: the time is an argument."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest

import msgspec
from msgspec.structs import replace

from ...protocol.exactness import NO_EVIDENCE, Exactness, ResumeResult
from ...protocol.host.text import shell_word
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import OVERDUE_S, LoggedLine, RankTimes
from .abandoned import SAVE_TIERS, AbandonedSteps, saving_round
from .failed_saves import failed_saves
from .health import health_of
from .incidents import describe_incidents
from .moves import count_rounds, list_moves
from .restarts import restarts_of
from .timeline import Timeline
from .types import MAX_COLUMNS, MAX_POINTS, BudgetUse, CheckedResume, JobModel, SavedStep, StepPoint

_UNUSABLE_EVENTS = frozenset({"bad_save", "struck", "save_lost"})


def build_model(attempts: Sequence[AttemptHistory], now: float) -> JobModel:
    """Return the model of the job whose last attempt is the last of `attempts`, at the Unix time `now`."""
    attempts = attempts_of_job(attempts)
    abandoned = AbandonedSteps(attempts)
    return model_of(attempts, abandoned, Timeline(attempts, abandoned), now)


def model_of(attempts: Sequence[AttemptHistory], abandoned: AbandonedSteps, timeline: Timeline, now: float) -> JobModel:
    """Return the model of all `attempts`, which may be those of a whole training."""
    current = attempts[-1]
    round = current.latest
    live = current.live if current.end is None else None
    run_dir = shell_word(str(current.run_dir))
    script, save = script_and_save(attempts)
    incidents, repeated_nodes = describe_incidents(timeline.setbacks, run_dir if current.end is None else "")
    checkpoints, newest = _checkpoints(attempts, abandoned)
    ping = timeline.points[-1][-1] if timeline.points else None
    header = current.header
    failed = failed_saves(attempts)
    periods = [period for attempt in attempts for period in attempt.periods]
    # A round has a further line only if late evidence has corrected the first.
    checks = {period: line for period in periods for line in period.logged("resume_check")}
    resumes = [line for period, line in checks.items() if not _is_failed_resume(period, line)]
    return JobModel(
        job=header.job,
        attempt=header.attempt,
        round=round.index,
        phase=current.phase,
        began=attempts[0].began,
        until=current.alive_at,
        now=now,
        end=current.end,
        health=health_of(current, now, failed.values(), incidents, run_dir),
        may_have_died=current.is_controller_missing or now - current.alive_at > OVERDUE_S,
        failed_saves=failed,
        waiting_for=live.waiting_for if live is not None else "",
        step=latest_step(attempts, abandoned),
        progress_at=(live and live.counted_at) or (ping and ping.at),
        step_s=(live and live.step_s) or timeline.step_s,
        world_size=round.world_size,
        spares=live.spares if live is not None and live.spares is not None else round.spares,
        slowest=live.slowest if live is not None else (),
        budgets=(
            BudgetUse("num_in_job_restarts", live and live.restarts, header.num_in_job_restarts),
            BudgetUse("max_rank_faults", current.rank_faults, header.max_rank_faults),
            BudgetUse("max_iterations", count_rounds(current), header.max_iterations),
        ),
        failovers=tuple(at for attempt in attempts for at in attempt.failovers),
        progress=tuple(_thinned(timeline.points)),
        rollbacks=tuple(timeline.rollbacks),
        incidents=incidents,
        restarts=restarts_of(attempts),
        moves=tuple(list_moves(attempts)),
        nodes=current.nodes,
        repeated_nodes=repeated_nodes,
        checkpoints=checkpoints,
        newest_checkpoints=newest,
        goodput=timeline.goodput,
        heat_map=tuple(_heat_map(attempts)),
        requests=tuple((line.at, line.text) for period in periods for line in period.logged("operator", "stacks")),
        resumes=tuple(CheckedResume(line.at, ResumeResult(line.fields["result"]), line.text) for line in resumes),
        exactness=_exactness(list(checks.values())),
        at_risk=live and live.at_risk,
        lost_work=tuple((line.at, line.text) for period in periods for line in period.logged("lost_work")),
        script=script,
        save=save,
        remarks=_remarks(current),
        quoted_run_dir=run_dir,
        gaps=tuple(gap for attempt in attempts for gap in attempt.gaps),
    )


def script_and_save(attempts: Sequence[AttemptHistory]) -> tuple[str, str]:
    """Return the latest script and checkpoint directory that any of `attempts` has recorded."""
    marks = [attempt.training for attempt in reversed(attempts)]
    script = next((mark.script for mark in marks if mark.script), "")
    save = next((mark.save for mark in marks if mark.save), "")
    return script, save


def _is_failed_resume(round: RoundHistory, check: LoggedLine) -> bool:
    """Whether the round failed before its first step, as in its restore, so that there was nothing to verify."""
    if round.failure is None or round.reached >= 0:
        return False
    return check.fields["result"] == ResumeResult.UNVERIFIED and check.at >= round.failure.at


def _exactness(checks: Sequence[LoggedLine]) -> Exactness:
    if not checks:
        return NO_EVIDENCE
    return msgspec.convert(checks[-1].fields["exactness"], Exactness)


def _remarks(attempt: AttemptHistory) -> dict[str, str]:
    latest = attempt.end or attempt.live
    if latest is None:
        return {}
    return latest.remarks


def latest_step(attempts: Sequence[AttemptHistory], abandoned: AbandonedSteps) -> int | None:
    """Return the latest step that training has reached, or that it was rolled back to."""
    for attempt in reversed(attempts):
        for round in reversed(attempt.periods):
            reached = max([round.step, *(each.step for each in attempt.pings(round)[-1:])])
            if (step := abandoned.rolled_back_to.get(round, reached)) >= 0:
                return step
    return None


def attempts_of_job(attempts: Sequence[AttemptHistory]) -> Sequence[AttemptHistory]:
    """Return the attempts after the last earlier one that completed its training, which belonged to another job."""
    ends = [attempt.end for attempt in attempts[:-1]]
    done = [place for place, end in enumerate(ends) if end and end.completes_training]
    return attempts[done[-1] + 1 :] if done else attempts


def _thinned(rounds: list[list[StepPoint]]) -> Iterator[StepPoint]:
    every = sum(map(len, rounds)) // MAX_POINTS + 1
    for points in rounds:
        yield from dict.fromkeys((*points[::every], points[-1]))


def _checkpoints(
    attempts: Sequence[AttemptHistory], abandoned: AbandonedSteps
) -> tuple[tuple[SavedStep, ...], dict[str, SavedStep]]:
    """Return all checkpoints that the job completed, and the newest usable one on each tier."""
    saved: list[SavedStep] = []
    usable: dict[str, dict[int, SavedStep]] = {"local": {}, "durable": {}}
    latest: dict[tuple[int, str], SavedStep] = {}
    saved_in: dict[tuple[int, str], RoundHistory] = {}
    for attempt, round in ((each, round) for each in attempts for round in each.periods):
        last_kept = abandoned.last_kept(round)
        for step, tier in _resumed_from(round, last_kept):
            usable[tier].setdefault(step, latest.get((step, tier), SavedStep(None, step, tier)))
        for line in round.lines:
            fields = line.fields
            if line.event == "framework_checkpoint":  # any later one is damaged, or was rolled back from
                found = SavedStep(None, fields["step"], "durable")
                usable["durable"] = {found.step: usable["durable"].get(found.step, found)}
            if tier := SAVE_TIERS.get(line.event):
                found = SavedStep(line.at, fields["step"], tier, fields.get("nbytes"))
                saved.append(found)
                origin = saving_round(attempt, round, line)
                if found.step <= abandoned.last_kept(origin):
                    latest[found.step, tier] = found
                    saved_in[found.step, tier] = origin
                    _add_usable(usable[tier], found, saved_in)
            for tier in fields.get("tiers", [fields.get("tier", "local")]) if line.event in _UNUSABLE_EVENTS else ():
                usable[tier].pop(fields["step"], None)
            for tier in fields["tiers"] if line.event == "quarantine_lifted" and fields["step"] <= last_kept else ():
                found = latest.get((fields["step"], tier), SavedStep(None, fields["step"], tier))
                usable[tier] = dict(sorted({**usable[tier], found.step: found}.items()))
        if round in abandoned.rolled_back_to:  # the local tier keeps few steps; the next round shows what is left
            usable["local"].clear()
    return tuple(saved), {tier: next(reversed(steps.values())) for tier, steps in usable.items() if steps}


def _add_usable(
    steps: dict[int, SavedStep], found: SavedStep, saved_in: Mapping[tuple[int, str], RoundHistory]
) -> None:
    """Add a checkpoint as the last of `steps`, unless a later one of its round was committed before it."""
    newest = next(reversed(steps), found.step)
    steps.pop(found.step, None)
    steps[found.step] = found
    if newest > found.step and saved_in.get((newest, found.tier)) is saved_in[found.step, found.tier]:
        steps[newest] = steps.pop(newest)


def _resumed_from(round: RoundHistory, last_kept: float) -> list[tuple[int, str]]:
    """Return the step and each tier of the checkpoint that `round` resumed from, unless that is abandoned."""
    if (resume := round.resume) is None or resume.step > last_kept:
        return []
    return [(resume.step, tier) for tier in SAVE_TIERS.values() if getattr(resume, tier)]


def _heat_map(attempts: Sequence[AttemptHistory]) -> Iterator[RankTimes]:
    """Merge the samples within each MAX_COLUMNS-th of the time, keeping the slowest value of each group of ranks."""
    samples = [sample for attempt in attempts for sample in attempt.rank_times]
    times = [sample.at for sample in samples] or [0.0]
    began = min(times)
    width_s = (max(times) - began) / (MAX_COLUMNS - 1) or 1.0
    columns: dict[int, list[RankTimes]] = {}
    for place, sample in enumerate(samples):
        column = place if len(samples) <= MAX_COLUMNS else int((sample.at - began) / width_s)
        columns.setdefault(column, []).append(sample)
    for merged in columns.values():
        last = merged[-1]
        rows = zip_longest(*(sample.work_s for sample in merged if sample.width == last.width))
        yield replace(last, work_s=tuple(max(filter(None, row), default=None) for row in rows))

"""Formats an attempt's history as JSON Lines, with one object per round. The keys are a released interface."""

from datetime import UTC, datetime
from typing import Any

import msgspec

from ...protocol.config.timeout_advice import advice_for
from ..core.state import wording
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import RankFailure
from ..model.incidents import as_fault
from ..model.moves import move_before
from ..model.restarts import restart_into
from ..model.types import Incident


def encode_round(history: AttemptHistory, round: RoundHistory, incident: Incident | None = None) -> bytes:
    """Return everything that is known about one round. `end` describes the job, and is set only in the last round."""
    failure = round.failure
    header = history.header
    end = history.end
    is_last = round is history.latest
    until = float("inf") if is_last else history.rounds[history.place_of(round) + 1].began
    since = float("-inf") if round is (history.rounds or [history.forming])[0] else round.began
    record = {
        "job": header.job,
        "attempt": header.attempt,
        "round": round.index,
        "outcome": round.outcome,
        "began": _stamp(round.began),
        "entered": _stamp(round.entered),
        "fault": _stamp(round.fault),
        "completed": _stamp(round.completed),
        "world_size": round.world_size,
        "reserves": round.spares,
        "step": round.reached,
        "seats": {
            rank: {"slot": s.slot, "generation": s.generation, "life": s.generation, "pid": s.pid, "host": s.host}
            for rank, s in history.assignments(round).items()
        },
        "story": round.recovery,
        "phases": _with_plan_ms(round.phases),
        "restart": restart_into(history, round),
        "resume": round.resume,
        "resume_sources": round.sources,
        "resume_check": next((line.fields for line in reversed(round.logged("resume_check"))), None),
        "lost_work": next((line.fields for line in round.logged("lost_work")), None),
        "checkpoints": [{"at": _stamp(line.at), **line.fields} for line in round.logged("checkpoint")],
        "cause": failure and _failure(history, round, failure.cause),
        "companions": [_failure(history, round, each) for each in failure.companions] if failure else [],
        "victims": [_failure(history, round, each) for each in failure.victims] if failure else [],
        "hang": failure.hang if failure else "",
        "advice": advice_for(failure.cause.timeout) if failure else "",
        "stacks": failure.stacks if failure else {},
        "killed": failure.killed if failure else {},
        "controller_restarted": bool(round.logged("controller_back")),
        "events": [
            {"at": _stamp(line.at), "event": line.event, "level": line.level, "text": line.text} for line in round.lines
        ],
        "omitted_events": round.omitted,
        "gaps": [
            {"at": _stamp(gap.at), "until": _stamp(gap.until), "why": gap.why}
            for gap in history.gaps
            if gap.at < until and gap.until >= since
        ],
        "incident": incident and {name: getattr(incident, name) for name in _INCIDENT_KEYS},
        "move": move_before(history, round),
        "budget": {
            "rounds": 0 if round.index is None else round.index + 1,
            "max_iterations": header.max_iterations,
            "rank_faults_of_job": history.rank_faults,
            "max_rank_faults": header.max_rank_faults,
        },
        "end": {"code": end.code, "reason": end.reason} if end is not None and is_last else None,
    }
    return msgspec.json.encode(record)


_INCIDENT_KEYS = ("cost_s", "restart_s", "lost_steps", "is_open", "action")


def _with_plan_ms(phases: dict[str, float | None]) -> dict[str, float | None]:
    """Add the key `plan_ms` to the phases of a recovery, if the release that wrote them had dropped it."""
    if not phases or "plan_ms" in phases:
        return phases
    durations = (phases.get(name) or 0.0 for name in ("respawn_ms", "backoff_ms", "checkpoint_ms"))
    return {**phases, "plan_ms": round(sum(durations), 1)}


def _failure(history: AttemptHistory, round: RoundHistory, failure: RankFailure) -> dict[str, Any]:
    fields = msgspec.structs.asdict(failure)
    del fields["timeout"]  # the round has the advice for it
    return {
        **fields,
        "at": _stamp(failure.at or round.fault),
        "summary": wording.describe(as_fault(failure), failure.rank),
        "life": failure.generation,
        "exit": history.exit_of(failure),
        **(dict.fromkeys(("rank", "node", "host", "pid", "slot", "exit")) if failure.of_job else {}),
    }


def _stamp(at: float | None) -> str | None:
    return None if at is None else datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")

"""Formats a job's history as JSON Lines, with one object per round."""

from datetime import UTC, datetime
from typing import Any

import msgspec

from ...protocol.config.timeout_advice import advice_for
from ..core.state import wording
from ..core.state.blame import Finding
from .checkpoints import published, resume_record
from .story import JobHistory, RoundHistory


def encode_round(story: JobHistory, chapter: RoundHistory) -> bytes:
    return msgspec.json.encode(round_record(story, chapter))


def round_record(story: JobHistory, chapter: RoundHistory) -> dict[str, Any]:
    """Return everything that is known about one round. `end` describes the job, and is set only in the last round."""
    round, root_cause, settings = chapter.round, chapter.verdict, story.job.state.settings
    return {
        "job": story.header.job,
        "attempt": story.header.attempt,
        "round": None if round is None else round.index,
        "outcome": chapter.outcome,
        "began": _stamp(chapter.began),
        "entered": _stamp(chapter.entered),
        "fault": _stamp(chapter.fault),
        "completed": _stamp(chapter.completed),
        "world_size": 0 if round is None else round.size,
        "reserves": chapter.reserves,
        "step": chapter.step,
        "seats": _seats(story, chapter),
        "story": chapter.story,
        "phases": chapter.phases,
        "resume": resume_record(chapter),
        "checkpoints": [{"at": _stamp(note.at), **note.log.fields} for note in published(chapter)],
        "cause": root_cause and _finding(story, chapter, root_cause.cause),
        "companions": [_finding(story, chapter, finding) for finding in root_cause.companions] if root_cause else [],
        "victims": [_finding(story, chapter, finding) for finding in root_cause.victims] if root_cause else [],
        "hang": "" if round is None else round.hang.diagnosis,
        "advice": advice_for(root_cause.cause.fault.message) if root_cause else "",
        "stacks": {}
        if round is None
        else {r: at.stacks for r, at in sorted(round.hang.positions.items()) if at.stacks},
        "killed": {} if round is None else dict(sorted(round.faults.killed.items())),
        "controller_restarted": any(note.log.event == "controller_back" for note in chapter.notes),
        "events": [
            {"at": _stamp(note.at), "event": note.log.event, "level": note.log.level, "text": note.log.text}
            for note in chapter.notes
        ],
        "budget": {
            "rounds": 0 if round is None else round.index + 1,
            "max_iterations": settings.max_iterations,
            "rank_faults_of_job": story.job.state.budget.rank_faults,
            "max_rank_faults": settings.max_rank_faults,
        },
        "end": _end(story) if chapter is story.chapters[-1] else None,
    }


def _seats(story: JobHistory, chapter: RoundHistory) -> dict[int, dict[str, Any]]:
    round = chapter.round
    if round is None:
        return {}
    return {
        rank: {
            "slot": record.slot,
            "generation": round.generations[rank],
            "pid": story.pids.get((record, round.generations[rank]), 0),
            "host": record.agent.host,
        }
        for rank, record in sorted(round.seats.items())
    }


def _finding(story: JobHistory, chapter: RoundHistory, finding: Finding) -> dict[str, Any]:
    fault = finding.fault
    process = chapter.process_of(finding)
    assert chapter.round is not None
    return {
        "rank": finding.rank,
        "at": _stamp(chapter.evidence[fault.slot, fault.generation]),
        "host": chapter.round.seats[finding.rank].agent.host,
        "pid": story.pids.get(process, 0),
        "summary": wording.describe(fault, finding.rank),
        **{name: getattr(fault, name) for name in fault.__struct_fields__},
        "exit": story.exits.get(process),
        **(dict.fromkeys(("rank", "host", "pid", "slot", "exit")) if fault.of_job else {}),
    }


def _end(story: JobHistory) -> dict[str, Any] | None:
    return None if story.ended is None else {"code": story.ended.code, "reason": story.ended.reason}


def _stamp(at: float | None) -> str | None:
    return None if at is None else datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")

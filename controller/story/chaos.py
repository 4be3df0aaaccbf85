"""What came of the faults of a chaos plan, by the journal: how each was found, who was blamed, and what it cost."""

from collections.abc import Iterator

import msgspec

from ...protocol.chaos import OF_NODES, OF_STEPS, ChaosKind
from ...protocol.faults import FaultKind
from ...protocol.host.text import counted
from ..core.state import wording
from ..core.state.blame import Finding
from .story import Chapter, JobStory, Said

STRUCK = "chaos"
"""The event of the lines that say what is done on purpose; see `controller/core/rounds/chaos.py`."""

BAD_SAVE = ("bad_save", "struck")
"""Lines that say that a checkpoint cannot be used."""

FOUND_BY = {
    FaultKind.EXCEPTION: "its own report",
    FaultKind.EXIT: "its exit",
    FaultKind.SIGNAL: "its death",
    FaultKind.OOM: "its death",
    FaultKind.SOFT_HANG: "its missing progress",
    FaultKind.HARD_HANG: "its missing progress",
    FaultKind.NODE_LOST: "its lost connection",
    FaultKind.AGENT_LOST: "its lost connection",
    FaultKind.BARRIER_LATE: "a barrier that it missed",
    FaultKind.HEALTH_CHECK: "its health check",
    FaultKind.WRONG_PARAMETERS: "its parameters",
}


class Outcome(msgspec.Struct, frozen=True):
    """What came of one fault. Times are in milliseconds from the blow; what never happened is None.

    whom: the rank and its slot, the node, or the controller.
    step: the furthest one that was known then, -1 if none.
    missed: why it could not strike; empty if it did.
    found: the first line of the log that tells of trouble after the blow.
    found_by: by what the cause was known.
    blamed: whom the job held to be the cause; of a wrong step, the verdict.
    rightly: whether that is who was struck, or the verdict that was wanted; None if nobody was blamed.
    back_ms: until all ranks ran again, or all agents had come back to the next controller.
    lost_steps: that were made again.
    """

    number: int
    kind: ChaosKind
    whom: str
    round: int = -1
    step: int = -1
    missed: str = ""
    found: str = ""
    found_by: str = ""
    found_ms: float | None = None
    blamed: str = ""
    rightly: bool | None = None
    back_ms: float | None = None
    lost_steps: int | None = None


def outcomes(story: JobStory) -> list[Outcome]:
    """Of all faults of the job's last plan, in order."""
    notes = [(note, chapter) for chapter in story.chapters for note in chapter.notes]
    notes.sort(key=lambda each: each[0].at)
    plans = [place for place, (note, _) in enumerate(notes) if note.tell.event == "chaos_plan"]
    said = notes[plans[-1] :] if plans else notes
    blows = [number for number, (note, _) in enumerate(said) if note.tell.event == STRUCK]
    found: dict[int, Outcome] = {}
    for place, following in zip(blows, [*blows[1:], len(said)], strict=True):
        note, chapter = said[place]
        after = [each for each, _ in said[place + 1 : following]]
        if note.tell.fields["kind"] == ChaosKind.BIT_FLIP:  # it waits on the disk until somebody reads it
            after = [each for each, _ in said[place + 1 :] if each.tell.event in BAD_SAVE]
        if note.tell.fields["kind"] in OF_STEPS:  # the verdict may come after the next one has struck
            after = [each for each, _ in said[place + 1 :] if _is_verdict_on(note, each)] or after
        outcome = _outcome(story, note, chapter, after)
        found[outcome.number] = outcome  # a line that it was missed comes after the one that it strikes
    over = "the job ended before it was due" if story.ended is not None else "it is not due yet"
    found.update({f.number: Outcome(f.number, f.kind, "", missed=over) for f in story.job.state.chaos.waiting})
    return list(found.values())


def _is_verdict_on(blow: Said, said: Said) -> bool:
    what, struck = said.tell, blow.tell
    return what.event == "result" and (what.rank, what.fields["step"]) == (struck.rank, struck.fields["step"])


def _outcome(story: JobStory, blow: Said, chapter: Chapter, after: list[Said]) -> Outcome:
    fields, round = blow.tell.fields, chapter.round
    assert round is not None, "a fault strikes while a round runs"
    kind = ChaosKind(fields["kind"])
    whom = f"rank {blow.tell.rank}" + (f" ({blow.tell.slot})" if blow.tell.slot else "")
    if kind in OF_NODES:
        whom = f"node {fields['node']}"
    if kind is ChaosKind.CONTROLLER_LOSS:
        whom = "the controller"
    outcome = Outcome(fields["number"], kind, whom, round.index, fields["step"])
    if fields["missed"]:
        return msgspec.structs.replace(outcome, missed=blow.tell.text.partition("did not strike: ")[2])
    trouble = next((each for each in after if each.tell.level in ("warning", "error")), None)
    if trouble is not None:
        found_ms = _ms(blow.at, trouble.at)
        outcome = msgspec.structs.replace(outcome, found=trouble.tell.text, found_ms=found_ms)
    if kind in OF_STEPS:
        return _with_last_verdict(outcome, blow, after)
    if kind in (ChaosKind.BIT_FLIP, ChaosKind.DISK_FULL, ChaosKind.DISK_FROZEN):
        return outcome
    if kind is ChaosKind.CONTROLLER_LOSS:
        back = [each.at for each in after if each.tell.event == "agent"]
        return msgspec.structs.replace(
            outcome,
            found_by="its successor" if trouble else "",
            back_ms=_ms(blow.at, back[-1]) if back else None,
            lost_steps=0 if back else None,
        )
    verdict = chapter.verdict
    if verdict is None or trouble is None:
        return outcome
    return _with_verdict(story, outcome, blow, chapter, verdict.cause)


def _with_last_verdict(outcome: Outcome, blow: Said, after: list[Said]) -> Outcome:
    """The step of a rank was wrong. If none of its own checks has found that, a later step may have shown it."""
    if not after or not _is_verdict_on(blow, after[-1]):
        return outcome
    last = after[-1]
    return msgspec.structs.replace(
        outcome,
        found=last.tell.text,
        found_by="its check",
        found_ms=_ms(blow.at, last.at),
        blamed=last.tell.fields["verdict"],
        rightly=last.tell.fields["verdict"] == blow.tell.fields["verdict"],
    )


def _with_verdict(story: JobStory, outcome: Outcome, blow: Said, chapter: Chapter, cause: Finding) -> Outcome:
    """The round ended by it."""
    round, following = chapter.round, story.chapter(outcome.round + 1)
    assert round is not None
    blamed = round.seats[cause.rank]
    rightly = blamed.slot == blow.tell.slot
    if outcome.kind in OF_NODES:
        rightly = blamed.agent.node == blow.tell.fields["node"]
    back = following.entered if following is not None else None
    lost = None
    if following is not None and following.round is not None:
        plan = following.round.resumes_from
        lost = max(chapter.step, outcome.step) - (plan.resume.step if plan is not None else -1)
    return msgspec.structs.replace(
        outcome,
        found_by=FOUND_BY[cause.fault.kind],
        found=wording.describe(cause.fault, cause.rank, short=True),
        blamed=f"rank {cause.rank} ({blamed.slot})",
        rightly=rightly,
        back_ms=_ms(blow.at, back) if back is not None else None,
        lost_steps=lost,
    )


def _ms(since: float, until: float) -> float:
    return round((until - since) * 1000, 1)


# ---- for people -----------------------------------------------------------------------------------------------------


def tell_outcomes(found: list[Outcome]) -> Iterator[str]:
    """Two lines for each fault, and one for all."""
    for each in found:
        place = f": {each.whom}, in round {each.round}" if each.round >= 0 else ""
        yield f"{each.number:4}  {each.kind.value}{place}" + (f" at step {each.step}" if each.step >= 0 else "")
        yield f"      {_told(each)}"
    struck = [each for each in found if not each.missed]
    known = [each for each in struck if each.found]
    blamed = [each.rightly for each in struck if each.rightly is not None]
    lost = sum(each.lost_steps or 0 for each in struck)
    yield (
        f"{counted(len(struck), 'fault')} struck, {len(known)} found, {sum(blamed)} of {len(blamed)} blamed rightly, "
        f"{counted(lost, 'step')} lost"
    )


def _told(each: Outcome) -> str:
    if each.missed:
        return f"did not strike: {each.missed}"
    if not each.found:
        return "not found: no fault and no verdict came of it"
    parts = [f"found after {each.found_ms} ms" + (f" by {each.found_by}" if each.found_by else "") + f": {each.found}"]
    if each.rightly is not None:
        parts.append("rightly blamed" if each.rightly else f"WRONGLY blamed: {each.blamed}")
    if each.back_ms is not None:
        parts.append(f"all ran again after {each.back_ms} ms")
    if each.lost_steps is not None:
        parts.append(f"{counted(each.lost_steps, 'step')} lost")
    return "; ".join(parts)

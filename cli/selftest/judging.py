"""Decides whether a case has passed, from the reports of the ranks and the log of the controller. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec

from ...controller.core.state import wording
from ...controller.model.types import Restart
from ...worker_runtime.selftest.cases import InjectedKind, SelftestCase
from ...worker_runtime.selftest.records import LoggedEvent, RankObservation, RoundRecord

CAUSES: dict[InjectedKind, tuple[tuple[str, ...], str]] = {
    "exception": (("exception",), "SelftestFault"),
    "kill": (("signal", "exit"), ""),
    "hang": (("soft_hang",), ""),
    "oom": (("exception",), "OutOfMemoryError"),
    "sticky": (("exception", "health_check", "exit", "signal"), ""),
    "node-loss": (("node_lost", "agent_lost"), ""),
}
"""For each injected fault, the kinds of root cause that perdure may log, and a word that the line must contain."""

LEAK_TOLERANCE = {"file descriptors": 6, "threads": 6, "MiB of device memory": 64}
"""The growth over 13 rounds that still counts as level. A leak of one descriptor or thread per round exceeds it."""
WARM_UP_ROUNDS = 3
WINDOW = 5
"""Rounds whose minimum is compared, because resources of the previous round may still be in the process of release."""


class CaseResult(msgspec.Struct):
    """The result of one self-test case. Times are in seconds, and None where nothing was measured."""

    name: str
    status: Literal["pass", "fail", "skip"]
    detail: str = ""
    recovery_s: float | None = None
    """From the detection of the fault until a collective has completed in the next round."""
    connect_s: float | None = None
    """The part of `recovery_s` that the new process group and its first collective took."""
    survivors: int | None = None
    expected_survivors: int | None = None
    world_size: int | None = None
    duration_s: float | None = None
    measurements: dict[str, float] = {}
    logs: str = ""
    """The run directory of a case that has failed."""
    log_tail: list[str] = []
    """The last lines of the job's log, if the case has failed."""
    recovery_parts_s: dict[str, float] = {}
    """In a default job, the phases from the detection of the fault to the end of the next step."""
    restart: Restart | None = None
    """In a default job, the restart after the case's fault, as `perdure inspect` shows it."""


def judge_case(
    case: SelftestCase, first_round: int, records: Sequence[RoundRecord], events: Sequence[LoggedEvent]
) -> CaseResult | None:
    """Return whether a self-test case passed, with its measurements, or None if the case is still running.

    Args:
        case: The case to judge.
        first_round: The round in which the case begins.
        records: All reports of the job's ranks so far. Must have been read after `events`.
        events: The job's log so far.
    """
    end = first_round + case.rounds
    ready = {each.round: each.ranks for each in records if each.phase == "ready"}
    recoveries = {each.round: each for each in events if each.event == "recovered" and each.round is not None}
    if end not in ready or first_round not in ready:
        extra = recoveries.get(end + 1 if first_round in ready else first_round + 1)
        return extra and unexpected_fault(case, extra)
    if end not in recoveries:
        return None
    before = ready[first_round]
    after = ready[end]
    own = [each.ranks for each in records if first_round <= _owning_round(each) < end]
    replaced = replaced_ranks(before, after)
    expected = _expected_replacements(case, before)
    measurements = _measurements(case, own, [ready[index] for index in range(first_round, end + 1) if index in ready])
    problems = [
        *(f"rank {rank}: {text}" for ranks in own for rank, each in enumerate(ranks) for text in each.problems),
        *wrong_causes(case, len(before), [recoveries.get(index) for index in range(first_round + 1, end + 1)]),
        *_wrong_processes(case, replaced, expected, len(before), len(after)),
        *_special_problems(case, ready[0], measurements, [each for each in events if each.round == end - 1]),
    ]
    connect_s = max(each.numbers["connect_s"] for each in after)
    restart_ms = recoveries[end].phases.get("total_ms")
    return CaseResult(
        case.name,
        "fail" if problems else "pass",
        "; ".join(list(dict.fromkeys(problems))[:3]) or _note(replaced - expected, measurements),
        recovery_s=None if restart_ms is None else round(restart_ms / 1000 + connect_s, 4),
        connect_s=round(connect_s, 4),
        survivors=len(before) - len(replaced),
        expected_survivors=len(before) - len(expected),
        world_size=len(before),
        measurements=measurements,
    )


def unexpected_fault(case: SelftestCase, recovery: LoggedEvent) -> CaseResult:
    return CaseResult(case.name, "fail", f"an unexpected fault ended a round: {recovery.cause}")


def _owning_round(record: RoundRecord) -> int:
    """Return the round that a self-test record is about. A `ready` record verifies the previous round, if any."""
    return max(record.round - 1, 0) if record.phase == "ready" else record.round


def replaced_ranks(before: Sequence[RankObservation], after: Sequence[RankObservation]) -> set[int]:
    alive = {(each.node, each.process) for each in after}
    return {rank for rank, each in enumerate(before) if (each.node, each.process) not in alive}


def _expected_replacements(case: SelftestCase, before: Sequence[RankObservation]) -> set[int]:
    victim = case.victim(len(before))
    if case.fault == "node-loss":
        return {rank for rank, each in enumerate(before) if each.node == before[victim].node}
    return {victim} if case.fault in ("kill", "sticky") else set()


def wrong_causes(case: SelftestCase, world_size: int, recoveries: Sequence[LoggedEvent | None]) -> Iterator[str]:
    victim = case.victim(world_size)
    for number, logged in enumerate(recoveries, 1):
        fault = case.fault if number == case.rounds else "exception"
        kinds, word = CAUSES[fault]
        if logged is None:
            yield "a recovery is missing from the log"
        elif logged.kind not in kinds or word not in logged.text or (logged.rank != victim and fault != "node-loss"):
            yield f"the injected fault ({fault} on rank {victim}) is not the root cause in the log: {logged.cause}"


def _wrong_processes(
    case: SelftestCase, replaced: set[int], expected: set[int], before: int, after: int
) -> Iterator[str]:
    if (lost := replaced - expected) and not case.may_replace:
        yield f"{wording.ranks(lost)} did not recover in process and had to be replaced"
    if kept := expected - replaced:
        yield f"{wording.ranks(kept)} should have been replaced"
    wanted = before - len(expected) if case.fault == "node-loss" else before
    if after != wanted:
        yield f"the job went on with {after} ranks instead of {wanted}"


def _special_problems(
    case: SelftestCase, first: Sequence[RankObservation], measurements: dict[str, float], events: Sequence[LoggedEvent]
) -> Iterator[str]:
    """Yield the problems that only one self-test case looks for. `events` is the log of the round with the fault."""
    if case.scenario == "devices":
        shared = Counter(each.facts["device"] for each in first)
        yield from (f"{count} ranks share {device}" for device, count in shared.items() if count > 1)
    elif case.scenario == "leaks":
        for name, tolerance in LEAK_TOLERANCE.items():
            if (growth := measurements.get(f"growth of {name}", 0)) > tolerance:
                yield f"a rank leaked {growth:g} {name} in {case.rounds} rounds"
    elif (case.fault, case.scenario) == ("hang", "item"):
        text = next((each.text for each in events if each.event == "hang"), "nothing was logged")
        if "all_reduce" not in text:
            yield f"the log does not name the all_reduce that the ranks waited in: {text}"


def _measurements(
    case: SelftestCase, own: Sequence[Sequence[RankObservation]], rounds: Sequence[Sequence[RankObservation]]
) -> dict[str, float]:
    if case.scenario == "checkpoint":
        numbers = [each.numbers for ranks in own for each in ranks]
        worst = {"save_gb_per_s": min, "stall_s": max, "write_s": max, "restore_s": max}
        found = {name: [each[name] for each in numbers if name in each] for name in worst}
        return {name: round(worst[name](values), 2) for name, values in found.items() if values}
    if case.scenario != "leaks":
        return {}
    histories = list(zip(*rounds[WARM_UP_ROUNDS:], strict=False))
    names = [name for name in LEAK_TOLERANCE if name in rounds[0][0].numbers]
    return {
        f"growth of {name}": max((_growth([each.numbers[name] for each in rank]) for rank in histories), default=0)
        for name in names
    }


def _growth(values: Sequence[float]) -> float:
    return min(values[-WINDOW:]) - min(values[:WINDOW])


def _note(replaced: set[int], measurements: dict[str, float]) -> str:
    if replaced:
        return f"recovered by replacing {wording.ranks(replaced)}"
    return f"staged at {measurements['save_gb_per_s']} GB/s per rank" if "save_gb_per_s" in measurements else ""

"""Root-cause attribution: divides a round's faults into one root cause, concurrent failures and victims.

Each fault has one of four strengths:

    culprit   a process died, a node was lost, a health check failed, or a rank raised an exception of its own
    hang      no progress outside a collective
    waiting   no progress inside a collective, or a timeout there, so the rank is probably waiting for the culprit
    victim    an exception that only reports the loss of another rank, or a rank that cannot recover in process

A stronger fault wins however late it arrives, because the kernel reports a death only after it has freed the process's
memory, whereas the peers' connections break at once. Among faults of equal strength the earliest wins, except
that a broken GPU comes first and a link flap last. Hung ranks are ordered by these criteria:

1. Other ranks reported that they wait for the rank (`explanation.py`).
2. The rank did not respond to the interrupt.
3. Its main thread was running Python, so it cannot have been waiting for a peer in native code.
4. It has made no progress for the longest time.

A rank that holds the GIL may hang, or may only wait for its GPU. If that leaves the root cause unknown, and no culprit
appears, the round's fault is attributed to the whole job (`Fault.of_job`), so that no slot or node is held responsible.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

import msgspec

from ....protocol.faults import (
    DEVICE_FAULT,
    GIL_HELD,
    LINK_FLAP,
    RECOVERY_FAILED,
    DeviceError,
    ExpiredTimeout,
    Fault,
    FaultKind,
)
from .script_errors import cannot_restore, is_import_error

HANGS = frozenset({FaultKind.SOFT_HANG, FaultKind.HARD_HANG, FaultKind.BARRIER_LATE})

IMPORT_SYMPTOM = "import"


def is_bare_death(fault: Fault) -> bool:
    """Whether the fault is a process death whose signal or exit code is not known yet."""
    return fault.kind is FaultKind.SIGNAL and fault.code == 0


def is_told_later(fault: Fault) -> bool:
    """Whether the console has no line for the fault itself, because a better one is expected.

    A victim's error is followed by its cause, a bare death by its signal, and a refusal by the end of the job. If the
    fault remains the root cause, the line about the recovery or the end describes it.
    """
    return fault.peer_error or is_bare_death(fault) or cannot_restore(fault)


class Strength(IntEnum):
    CULPRIT = 0
    HANG = 1
    WAITING = 2
    VICTIM = 3


@dataclass(slots=True)
class FaultReport:
    """A fault, with the rank that its process had in the round."""

    at: float
    """When the controller received the fault."""
    rank: int
    fault: Fault
    answered: bool = False
    """Whether the rank reached the restart barrier by itself after it was declared hung."""
    accused: bool = False
    """Whether other ranks hang because they wait for this rank."""
    is_undecided: bool = False
    """Whether the diagnosis of this hang has found several suspects; see `silent_ranks.py`."""
    is_consequence: bool = False
    """Whether the rank has rejected a result of which other ranks are suspected; see `results/suspects.py`."""
    common_cause: str | None = None
    """The diagnosis of a hang that is no single rank's fault; see `uneven_data.py`."""
    is_deadlock: bool = False
    """Whether the rank is in a proven deadlock, which no longer timeout would have prevented."""

    @property
    def strength(self) -> Strength:
        if self.fault.is_wait_timeout:
            return Strength.WAITING
        if self.fault.peer_error:
            return Strength.VICTIM
        if self.fault.kind not in HANGS:
            return Strength.CULPRIT
        if self.accused:
            return Strength.HANG
        if self.fault.error == RECOVERY_FAILED:
            return Strength.VICTIM  # another fault had ended the round before
        if self.fault.in_collective:
            return Strength.WAITING
        return Strength.HANG


@dataclass(frozen=True, slots=True)
class RootCause:
    """The result of root-cause attribution.

    cause: the root cause.
    companions: other ranks that failed independently.
    victims: ranks that failed because of another rank.
    """

    cause: FaultReport
    companions: tuple[FaultReport, ...]
    victims: tuple[FaultReport, ...]

    @property
    def culprit_count(self) -> int:
        """The number of ranks that failed independently."""
        return 1 + len(self.companions)

    def ranks_like_cause(self) -> set[int]:
        """Return the ranks that could equally be the root cause, including its own."""
        evidence = _evidence(self.cause)
        reports = (self.cause, *self.companions, *self.victims)
        return {report.rank for report in reports if _evidence(report) == evidence}


def symptom_of(fault: Fault) -> str:
    """Return a key like `Fault.signature`, but without the details that vary between the failures of one bad node.

    CUDA reports an error at whichever call comes next, and a hung rank is not always found at the same line.
    """
    if fault.device_error in (DeviceError.POSSIBLE, DeviceError.FAILED):
        return "gpu"
    if fault.device_error is DeviceError.OUT_OF_MEMORY:
        return "gpu memory"
    if fault.kind in HANGS:
        # Behind a hot spare's bad path, all ranks wait. That once cleared a node whose own rank kept hanging.
        return "wait" if fault.of_job else "hang"
    if fault.kind is FaultKind.SIGNAL:
        return "signal"
    if fault.peer_error:
        return "peer"
    if is_import_error(fault):
        return IMPORT_SYMPTOM
    return fault.signature


def _evidence(report: FaultReport) -> tuple[object, ...]:
    """Return what distinguishes a report from others, apart from its timing."""
    if report.fault.kind in HANGS and not report.accused:
        return report.strength, report.answered, report.fault.interpreter_runs
    return report.strength, symptom_of(report.fault)


def find_root_cause(reports: Sequence[FaultReport], notes: Mapping[int, set[str]] | None = None) -> RootCause:
    """Find the root cause among the faults of one round. `reports` must not be empty.

    If all ranks are victims, for example after a brief network outage, the first one counts as the root cause.
    The `notes` about the root cause's rank precede its message, whose end the log may cut off.
    """
    cause, *others = sorted(reports, key=_order)
    if cause.is_deadlock:
        cause = replace(cause, fault=msgspec.structs.replace(cause.fault, timeout=None))
    companions = tuple(report for report in others if report.strength is Strength.CULPRIT)
    # Culprits sort first, so the companions are a prefix of `others`.
    victims = tuple(others[len(companions) :])
    common_cause = next((report.common_cause for report in reports if report.common_cause), None)
    is_undecided = cause.fault.is_wait_timeout or any(report.is_undecided for report in reports)
    if cause.strength is not Strength.CULPRIT and common_cause is not None:
        cause = _of_job(cause, common_cause, timeout=None)
    elif cause.strength is not Strength.CULPRIT and is_undecided:
        cause = _of_job(cause, f"a hang of an unknown rank: {cause.fault.message}", cause.fault.timeout)
    elif cause.strength is Strength.VICTIM and any(report.fault.error == GIL_HELD for report in reports):
        cause = _of_job(cause, cause.fault.message, cause.fault.timeout)
    elif notes and cause.rank in notes:
        message = f"{', '.join(sorted(notes[cause.rank]))}: {cause.fault.message}"
        cause = replace(cause, fault=msgspec.structs.replace(cause.fault, message=message))
    return RootCause(cause, companions, victims)


def _of_job(report: FaultReport, message: str, timeout: ExpiredTimeout | None) -> FaultReport:
    """Return a copy of `report` that names neither its rank nor its place as the cause."""
    fault = msgspec.structs.replace(report.fault, message=message, timeout=timeout, place="", of_job=True)
    return replace(report, fault=fault)


def _order(report: FaultReport) -> tuple[Strength, tuple[float, ...], float, int]:
    """Return the key that sorts the root cause first. Ties go to the lower rank, whatever the order of arrival."""
    strength = report.strength
    fault = report.fault
    among_equals: tuple[float, ...] = (fault.error != DEVICE_FAULT, fault.error == LINK_FLAP, report.is_consequence)
    if strength in (Strength.HANG, Strength.WAITING):  # the four criteria in the module's docstring
        among_equals = (not report.accused, report.answered, not fault.interpreter_runs, -fault.stale_s)
    return (strength, among_equals, report.at, report.rank)

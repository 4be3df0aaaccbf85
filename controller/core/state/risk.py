"""What the ranks have reported about the cost of a fault; see `saves/risk/risk.py`."""

from enum import StrEnum
from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import Tier
from ....protocol.host.text import counted, lasting
from ....protocol.lost_work import Setback
from ....protocol.names import NO_ROUND
from ....protocol.reports.risk import Gap, Protection, RiskReport


class Source(StrEnum):
    """Where the job would resume. The values appear in `perdure status --json`."""

    RESCUE = "rescue"
    STANDBY = "standby"
    LOCAL = "local"
    DURABLE = "durable"
    START = "start"


class WorkAtRisk(NamedTuple):
    """What one kind of fault loses. steps: how old `source` gets, or None if it has no known interval."""

    source: Source
    steps: int | None = None

    def seconds(self, step_s: float | None) -> float | None:
        if self.steps is None or step_s is None:
            return None
        return self.steps * step_s

    def describe(self, step_s: float | None, *, lacks_state: bool = False) -> str:
        """lacks_state: see `Protection`."""
        if self.source is Source.RESCUE:
            return "no finished step"
        if self.source is Source.START:
            return "all steps"
        if self.source is Source.DURABLE and lacks_state:
            return "all steps since the last whole checkpoint (however old)"
        if self.steps is None:
            return "all steps since the last checkpoint"
        text = f"up to {counted(self.steps, 'step')}"
        if step_s is None:
            return text
        return f"{text} ({lasting(self.steps * step_s)})"


class Promise(NamedTuple):
    """The sources of a resume after each kind of fault, best first. The status states the first."""

    process: tuple[WorkAtRisk, ...]
    node: tuple[WorkAtRisk, ...]


class RoundRisk(msgspec.Struct):
    """The latest reports of one round's ranks, indexed so that no question scans the ranks."""

    round: int = NO_ROUND
    protection: Protection | None = None
    step_s: float | None = None
    gaps: dict[Gap, dict[int, str]] = {}
    """The cause of each gap, by rank."""
    standby_obstacles: dict[int, str] = {}
    intervals: dict[Tier, tuple[int, int]] = {}
    """Each tier's count of checkpoints, and its longest interval since the last of them."""
    promise: Promise | None = None
    """The risk as it was stated last before any fault."""
    finished_step: int = -1
    """The last step that a previous controller has seen."""

    @property
    def unfinished_steps(self) -> int:
        """How far a ping may be ahead of the last step boundary. A hand-written loop may ping before its step."""
        if self.protection is None:
            return 0
        if self.protection.is_hand_written:
            return self.protection.stride
        return self.protection.stride - 1

    def note(self, report: RiskReport) -> None:
        if report.protection is not None:
            self.protection = report.protection
            self.step_s = report.step_s
        for gap in Gap:
            _set_or_remove(self.gaps.setdefault(gap, {}), report.rank, report.gaps.get(gap))
        _set_or_remove(self.standby_obstacles, report.rank, report.standby_obstacle)

    @property
    def first_gap(self) -> Gap | None:
        return next((gap for gap in Gap if self.gaps.get(gap)), None)

    def cause_of(self, gap: Gap) -> str | None:
        """Return the cause that the first rank with `gap` has reported."""
        return next(iter(self.gaps.get(gap, {}).values()), None)


def _set_or_remove(causes: dict[int, str], rank: int, cause: str | None) -> None:
    if cause is None:
        causes.pop(rank, None)
    else:
        causes[rank] = cause


class Situation(msgspec.Struct, frozen=True):
    """What must change for a further line in the log. It leaves out the intervals, because automatic ones drift.

    survives_node, survives_process: A rescue covers that fault.
    awaits_replication, has_caveat: See `Risk`.
    lacks_tier: The job does without the local tier that `replication` implies.
    """

    gap: Gap | None
    survives_node: bool
    survives_process: bool
    lacks_standbys: bool
    awaits_replication: bool
    has_caveat: bool = False
    lacks_tier: bool = False


class HeldLine(msgspec.Struct, frozen=True):
    """The job's first line, while it waits for the automatic intervals."""

    situation: Situation
    text: str
    level: str
    process_steps: int | None
    node_steps: int | None


class RiskState(msgspec.Struct):
    """The reports, and what outlasts their round."""

    latest: RoundRisk = msgspec.field(default_factory=RoundRisk)
    declined_save: str | None = None
    """Why the job runs without the script's optional `save`; see `policies/requests/script_requests.py`."""
    logged: set[Situation] = set()
    """The situations that have had their line."""
    logged_steps: tuple[int | None, int | None] = (None, None)
    """The figures of the latest line, for a process and for a node."""
    held: HeldLine | None = None
    repeats: int = 0
    """How many lines have only updated those figures."""
    reviewed: tuple[int, ...] = ()
    """The inputs of the latest assessment; see `risk.needs_review`."""
    setback: Setback | None = None
    """The latest one; see `saves/risk/lost_work.py`."""
    found: Setback | None = None
    """That of a killed attempt in the same run directory."""
    ended_round: int = NO_ROUND
    """The latest round whose end has been noted."""
    compared_round: int = NO_ROUND
    """The latest round whose first step has been compared with the setback."""
    has_inherited: bool = False
    """Whether the previous attempt's setback has been looked for."""
    is_passed_on: bool = False
    """Whether the setback is in the training's record for the next job."""

    def of_round(self, round: int) -> RoundRisk:
        if self.latest.round == round:
            return self.latest
        return RoundRisk(round)

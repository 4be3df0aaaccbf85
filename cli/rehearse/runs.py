"""The records of one run of the script, from its first step to its last."""

from dataclasses import dataclass, field

from ...worker_runtime.rehearsal.records import AnyRecord, FaultRecord, PlannedFault, RankRecord, StepRecord


@dataclass(frozen=True)
class FaultOutcome:
    """An injected fault, and the first step that its rank reported afterwards, if any."""

    fault: PlannedFault
    time: float
    next: StepRecord | None

    @property
    def was_caught(self) -> bool:
        """Whether the script has handled the exception itself, so that the round continued."""
        return self.next is not None and self.next.seconds is not None


@dataclass
class ScriptRun:
    """One run. It has two launches if it includes a stop. `code`, `reason` and `output` belong to the last launch."""

    records: list[AnyRecord] = field(default_factory=list[AnyRecord])
    code: int = 0
    reason: str = ""
    output: str = ""
    notes: set[str] = field(default_factory=set[str])
    """The jobs' warnings about what they have run without, and what the rehearsal has therefore not tested."""
    has_warmed_up: bool = False
    """A resume has had the pass of `warm_up_stages`."""

    def of[R: RankRecord](self, kind: type[R]) -> list[R]:
        """Return the records of one kind in the order of their times."""
        return sorted((each for each in self.records if isinstance(each, kind)), key=lambda each: each.time)

    def steps(self) -> list[int]:
        return sorted({each.step for each in self.of(StepRecord)})

    def faults(self) -> list[FaultOutcome]:
        steps = self.of(StepRecord)
        outcomes = list[FaultOutcome]()
        for record in self.of(FaultRecord):
            later = (each for each in steps if each.rank == record.rank and each.time > record.time)
            # The ranks may finish another step before they stop.
            first = next((each for each in later if record.fault.kind != "stop" or each.seconds is None), None)
            outcomes.append(FaultOutcome(record.fault, record.time, first))
        return outcomes

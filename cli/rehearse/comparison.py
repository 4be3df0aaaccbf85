"""Compares the fingerprints of a run with those of the undisturbed run. Pure.

- An entry *varies* if it differs without a fault: in a second undisturbed run, or before a run's first fault. Such an
  entry is not compared. The training is nondeterministic only if weights or an optimizer's tensors vary. While those
  are equal, another entry that varies, such as a clock, evidently has no effect on the training.
- An entry of the state must be equal after every step.
- An object outside the state counts if the training changes it, and it still differs after the last step. One that
  becomes equal again, such as a copy for evaluations, has lost nothing.
- Other variables are only listed. If they matter, the state differs too.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from ...worker_runtime.rehearsal.records import Fingerprint, StepRecord, is_array
from .runs import FaultOutcome, ScriptRun

ABSENT = "absent"


class StateEntry(NamedTuple):
    """An entry's name, and the field of `Fingerprint` that has it."""

    group: str
    name: str

    @property
    def variable(self) -> str:
        """The name of the object that contains the entry."""
        parts = self.name.split(".")
        return ".".join(parts[: 2 if parts[0] in ("self", "random") else 1])


@dataclass(frozen=True)
class Mismatch:
    """The first step at which a run differs.

    entries: The expected and the actual digest of each entry that differs there.
    suspects: The entries outside the state that differ there, or did so earlier.
    """

    step: int
    rank: int
    entries: dict[StateEntry, tuple[str, str]]
    suspects: list[StateEntry]
    cause: FaultOutcome | None


def _flat(fingerprint: Fingerprint) -> dict[StateEntry, str]:
    groups = {"state": fingerprint.state, "outside": fingerprint.outside, "values": fingerprint.values}
    return {StateEntry(group, name): digest for group, each in groups.items() for name, digest in each.items()}


class UndisturbedState:
    """The fingerprints of the undisturbed run.

    Attributes:
        entries: All entries, each with its latest digest.
        changing: The entries that the training changes.
        varying: The entries that differ without a fault.
    """

    def __init__(self, run: ScriptRun) -> None:
        self._expected = {(each.rank, each.step): _flat(each.fingerprint) for each in run.of(StepRecord)}
        self._trained = {name for record in run.of(StepRecord) for name in record.fingerprint.trained}
        self.entries: dict[StateEntry, str] = {}
        self.changing: set[StateEntry] = set()
        self.varying: set[StateEntry] = set()
        self._unequal: set[StateEntry] = set()
        """The varying entries that both runs have. Another may only have a name that contains an object's `id`."""
        first: dict[int, dict[StateEntry, str]] = {}
        for (rank, _), digests in self._expected.items():
            self.entries |= digests
            self.changing.update(entry for entry, _ in digests.items() ^ first.setdefault(rank, digests).items())

    def learn_variation(self, run: ScriptRun) -> None:
        """Note the entries that differ in the part of `run` that has had no fault."""
        first_fault = min((each.time for each in run.faults()), default=inf)
        for record, entries in list(self._differences(run)):
            if record.time < first_fault:
                self.varying.update(entries)
                self._unequal.update(entry for entry, digests in entries.items() if ABSENT not in digests)

    def compared(self) -> list[StateEntry]:
        """Return the entries of the state that the training changes deterministically."""
        return [each for each in self.changing - self.varying if each.group == "state"]

    def is_nondeterministic(self) -> bool:
        """Whether the weights or the optimizer's tensors vary."""
        trained = {entry for entry in self.changing if entry.name in self._trained}
        if not trained:  # as in k-means, where any array of the state may hold the result
            state = (entry for entry in self.changing if entry.group == "state" and is_array(self.entries[entry]))
            trained = {entry for entry in state if not entry.name.startswith("random.")}
        return not trained.isdisjoint(self._unequal)

    def unrestored(self, run: ScriptRun) -> set[StateEntry]:
        """Return the entries outside the state that the training changes, and that differ after a fault."""
        found = {entry for _, entries in self._differences(run) for entry in entries}
        return {entry for entry in found & self.changing if entry.group != "state"}

    def first_mismatch(self, run: ScriptRun) -> Mismatch | None:
        differences = list(self._differences(run))
        last = {record.rank: entries for record, entries in differences}
        lost = {entry for each in last.values() for entry in each if entry.group == "outside"} & self.changing
        suspects: dict[StateEntry, None] = {}
        for record, entries in differences:
            suspects |= dict.fromkeys(entry for entry in entries if entry.group != "state")
            if wrong := {entry: pair for entry, pair in entries.items() if self._is_required(entry) or entry in lost}:
                # Another rank may already have had the fault that ends this record's round.
                causes = (each for each in run.faults() if each.time < record.round_began or each.next is record)
                cause = max(causes, key=lambda each: each.time, default=None)
                return Mismatch(record.step, record.rank, wrong, list(suspects), cause)
        return None

    def _is_required(self, entry: StateEntry) -> bool:
        is_unused = entry.name.startswith("random.") and entry not in self.changing
        # A restore may add entries, such as the defaults that an optimizer sets when it is loaded.
        return entry.group == "state" and entry in self.entries and not is_unused

    def _differences(self, run: ScriptRun) -> Iterator[tuple[StepRecord, dict[StateEntry, tuple[str, str]]]]:
        for record in run.of(StepRecord):
            if (expected := self._expected.get((record.rank, record.step))) is not None:
                actual = _flat(record.fingerprint)
                pairs = {each: (expected.get(each, ABSENT), actual.get(each, ABSENT)) for each in expected | actual}
                yield record, {each: (a, b) for each, (a, b) in pairs.items() if a != b and each not in self.varying}

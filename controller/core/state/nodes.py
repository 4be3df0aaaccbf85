"""The one record of all that is known against the job's nodes. `doubts.py` has the table that gives it its meaning."""

from collections.abc import Collection, Iterable, Mapping

from .doubts import Avoid, Doubt, Reason
from .progress import Progress
from .roster import SlotRecord

Place = str | SlotRecord
"""A node's name, or one slot. A doubt that excludes is always about slots."""

_NONE: Mapping[Place, Doubt] = {}


def node_of(place: Place) -> str:
    return place if isinstance(place, str) else place.node


class Nodes:
    """The doubts about nodes and slots. A place has at most one for each reason."""

    def __init__(self) -> None:
        self._doubts: dict[Reason, dict[Place, Doubt]] = {}
        self.version = 0
        """Increases with each change."""
        self.reviewed: tuple[object, ...] = ()
        """The circumstances in which `policies/nodes/standing.py` has last looked at the doubts."""
        self.round_began = Progress(0, 0)
        """Where the training stood when the current round began."""
        self.leaving: dict[SlotRecord, str] = {}
        """The slots whose ranks the log has promised to a hot spare in the next round, each with the reason."""
        self.announced: list[str] = []
        """The nodes that the log has told the next attempt to avoid, worst first."""

    def __bool__(self) -> bool:
        return bool(self._doubts)

    # ---- changes ----------------------------------------------------------------------------------------------

    def note(self, place: Place, doubt: Doubt) -> None:
        self._doubts.setdefault(doubt.reason, {})[place] = doubt
        self._changed(doubt.reason, place)

    def clear(self, reason: Reason, places: Iterable[Place] | None = None) -> None:
        """Take back the doubts of `reason` about `places`, or about all places."""
        doubts = self._doubts.get(reason)
        if doubts is None:
            return
        for place in list(doubts if places is None else places):
            if doubts.pop(place, None) is not None:
                self._changed(reason, place)
        if not doubts:
            del self._doubts[reason]

    def forget(self, records: Collection[SlotRecord]) -> None:
        """Forget the slots of an agent that another process has replaced."""
        for reason in list(self._doubts):
            self.clear(reason, records)

    def _changed(self, reason: Reason, place: Place) -> None:
        self.version += 1
        if reason.effect.excludes:
            assert isinstance(place, SlotRecord), "an exclusion does not concern an agent that joins later"
            own = (doubts[place] for each, doubts in self._doubts.items() if each.effect.excludes and place in doubts)
            place.exclusion = min(own, key=lambda doubt: doubt.order, default=None)

    # ---- questions --------------------------------------------------------------------------------------------

    def of(self, reason: Reason) -> Mapping[Place, Doubt]:
        """Return the doubts of `reason`, oldest first."""
        return self._doubts.get(reason, _NONE)

    def slots_with(self, reason: Reason) -> dict[SlotRecord, Doubt]:
        return {place: doubt for place, doubt in self.of(reason).items() if isinstance(place, SlotRecord)}

    def nodes_with(self, *reasons: Reason) -> list[str]:
        """Return the nodes with such a doubt about themselves or about a slot."""
        return list(dict.fromkeys(node_of(place) for reason in reasons for place in self.of(reason)))

    def has(self, place: Place, *reasons: Reason) -> bool:
        return any(place in self.of(reason) for reason in reasons)

    def cannot_store(self, node: str) -> bool:
        """Whether other nodes should do the work on the durable tier, if they can."""
        return self.has(node, Reason.UNWRITABLE, Reason.FAILED_WRITE_TEST, Reason.FAILED_LAST_SAVE)

    def reasons(self) -> list[Reason]:
        """Return the reasons that have a doubt, worst first."""
        return sorted(self._doubts, key=lambda reason: reason.mildness)

    def worst(self, reasons: Iterable[Reason]) -> dict[str, Doubt]:
        """Return each node's worst doubt among `reasons`, from the worst node on."""
        found = [(node_of(place), doubt) for reason in reasons for place, doubt in self.of(reason).items()]
        found.sort(key=lambda each: (each[1].order, each[0]))
        worst: dict[str, Doubt] = {}
        for node, doubt in found:
            worst.setdefault(node, doubt)
        return worst

    def to_avoid(self, all_nodes: Iterable[str]) -> dict[str, Doubt]:
        """Return those of `all_nodes` that a requeue avoids, worst first."""
        proven = self.worst(reason for reason in self._doubts if reason.avoid is Avoid.ALWAYS)
        doubted = self.worst(reason for reason in self._doubts if reason.avoid is Avoid.YES)
        if all(node in proven or node in doubted for node in all_nodes):
            return proven
        return proven | {node: doubt for node, doubt in doubted.items() if node not in proven}

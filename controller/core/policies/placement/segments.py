"""Places ranks in segments: blocks of `segment_size` consecutive ranks that each lie within one NVLink domain.

A segment stays in its domain if that has enough slots, and otherwise moves to another one as a whole. Within a domain,
the rules of `placement.py` apply. Nodes without a domain count as one. A node whose domain is unknown is taken to
complete a segment, because a doubt must not shrink or end a job.
"""

from collections.abc import Collection, Mapping, Sequence

from .....protocol.log_events.job import AllocationEvent
from .....protocol.reports.node_health import UNKNOWN_DOMAIN
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from .placement import place


def by_domain(slots: Collection[SlotRecord], segment_size: int = 1) -> dict[str, list[SlotRecord]]:
    """Group the slots by their NVLink domain. The domains are in the initial order of their nodes."""
    domains: dict[str, list[SlotRecord]] = {}
    for slot in sorted(slots, key=lambda slot: slot.order):
        domains.setdefault(slot.agent.domain, []).append(slot)
    unknown = domains.get(UNKNOWN_DOMAIN, [])
    # The segments that lack the fewest slots come first.
    for there in sorted(domains.values(), key=lambda there: -len(there) % segment_size):
        while there is not unknown and 0 < -len(there) % segment_size <= len(unknown):
            there.append(unknown.pop())
    return domains


def count_usable(slots: Collection[SlotRecord], segment_size: int | None) -> int:
    """Return how many of `slots` fit into whole segments."""
    if segment_size is None:
        return len(slots)
    return sum(len(there) - len(there) % segment_size for there in by_domain(slots, segment_size).values())


def warn_of_ignored_domains(job: JobState) -> None:
    """Warn once if spares may shift a group of ranks across the NVLink domains of racks."""
    if job.settings.segment_size is not None or job.has_warned_of_domains or job.roster.not_lost() <= job.round.size:
        return
    agents = [agent for agent in job.roster.agents.values() if agent.domain not in ("", UNKNOWN_DOMAIN)]
    domains = {agent.domain for agent in agents}
    # If each node is a domain of its own, any node can take the place of another.
    if not 1 < len(domains) < len({agent.node for agent in agents}):
        return
    job.has_warned_of_domains = True
    text = f"the job has spares and spans {len(domains)} NVLink domains, but has no segment_size"
    risk = "a tensor- or expert-parallel group may lie in two domains, now or after a fault"
    fix = "pass --segment-size with the number of consecutive ranks that must share a domain"
    job.log(AllocationEvent(f"{text}, so {risk}: {fix}", level="warning"))


def avoid(job: JobState, slots: list[SlotRecord], size: int, avoided: set[SlotRecord]) -> list[SlotRecord]:
    """Return `slots` without the `avoided` ones, if the others suffice for `size` ranks."""
    others = [record for record in slots if record not in avoided]
    if job.settings.granularity == "node":
        nodes = {record.node for record in avoided}
        others = [record for record in others if record.node not in nodes]
    if count_usable(others, job.settings.segment_size) < size:
        return slots
    return others


def place_in_segments(
    candidates: Sequence[SlotRecord], previous: Mapping[int, SlotRecord], size: int, segment_size: int | None
) -> dict[int, SlotRecord]:
    """Assign ranks as `place` does. `size` is a multiple of `segment_size`, and at most `count_usable`."""
    if segment_size is None:
        return place(candidates, previous, size)
    slots_of = by_domain(candidates, segment_size)
    ranks_of: dict[str, list[int]] = {domain: [] for domain in slots_of}
    alive = set(candidates)
    segments = [range(first, first + segment_size) for first in range(0, size, segment_size)]

    def has_room(domain: str) -> bool:
        return domain in slots_of and len(ranks_of[domain]) + segment_size <= len(slots_of[domain])

    # If a domain has become too small, the segment that has lost the most ranks leaves it.
    segments.sort(key=lambda ranks: sum(previous.get(rank) not in alive for rank in ranks))
    moving: list[range] = []
    for ranks in segments:
        former = previous.get(ranks.start)
        if former is not None and has_room(former.agent.domain):
            ranks_of[former.agent.domain] += ranks
        else:
            moving.append(ranks)
    for ranks in moving:
        ranks_of[next(filter(has_room, slots_of))] += ranks

    assignments: dict[int, SlotRecord] = {}
    for domain, ranks in ranks_of.items():
        # `place` numbers the domain's ranks from 0.
        ranks.sort()
        before = {number: previous[rank] for number, rank in enumerate(ranks) if rank in previous}
        for number, slot in place(slots_of[domain], before, len(ranks)).items():
            assignments[ranks[number]] = slot
    return dict(sorted(assignments.items()))

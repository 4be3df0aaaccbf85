"""Compares the parameter hashes that ranks report, and detects replicas that have diverged.

The comparison is not part of the job state, because hashes are not journaled; only its results are, as events. After a
controller restart it continues with the next set of hashes.

Replicas are inferred, not declared. They are ranks whose parameters were equal at the first comparison of a round and
had changed to equal values by a later one. Ranks that hold different shards or train independently have equal
parameters only by chance or before the first update.
"""

from collections import Counter
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from ....protocol.names import NO_ROUND, AgentName, Slot
from ....protocol.reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ..state.events import ReplicasCompared
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION
from ..state.replicas import ReplicaMismatch

Hashes = dict[int, int]
"""Parameter hash by rank."""

MAX_PENDING_STEPS = 4
"""Maximum number of steps with incomplete hashes. The oldest is dropped, so missing hashes block no later step."""


class _DetailRequest(msgspec.Struct):
    """A request to two mismatching ranks for the hash of each parameter, to find the first parameter that differs."""

    step: int
    dispute: ReplicaMismatch
    asked: tuple[int, int]
    """The suspect rank, then the rank to compare it with."""
    answers: dict[int, HashedParameters] = {}


class ReplicaComparison:
    """Compares the parameter hashes of data-parallel replicas during the current round."""

    def __init__(self) -> None:
        self.questions: list[tuple[AgentName, RequestParameterHashes]] = []
        """Requests for per-parameter hashes, with the agent to send each to. The caller sends and clears them."""
        self._reset(NO_ROUND)

    def _reset(self, round: int) -> None:
        self._round = round
        self._hashes: dict[int, Hashes] = {}
        """Hashes by step, for the steps that some ranks have not reported yet."""
        self._first: Hashes = {}
        self._kinds: dict[int, str] = {}
        """Device kind by rank."""
        self._request: _DetailRequest | None = None

    def receive(self, job: JobState, name: AgentName, message: ModelHash | HashedParameters) -> ReplicasCompared | None:
        """Record parameter hashes from a rank of agent `name`. Return an event if a comparison now has a result."""
        round = job.round
        agent = job.roster.agents.get(name)
        record = agent.slots.get(Slot(message.slot)) if agent is not None else None
        if record is None or record.rank is None or message.round != round.index or job.phase not in IN_THE_FUNCTION:
            return None
        if round.index != self._round:
            self._reset(round.index)
        if round.validation.dispute is not None or job.replicas_drift:
            return None
        if isinstance(message, HashedParameters):
            return self._record_answer(record.rank, message)
        hashes = self._hashes.setdefault(message.step, {})
        hashes[record.rank] = message.value
        self._kinds[record.rank] = message.kind
        if len(hashes) < round.size:
            if len(self._hashes) > MAX_PENDING_STEPS:
                del self._hashes[min(self._hashes)]
            return None
        # Earlier steps are dropped, so that results never go back in steps.
        self._hashes = {step: later for step, later in self._hashes.items() if step > message.step}
        return self._compare(job, message.step, hashes)

    def _compare(self, job: JobState, step: int, hashes: Hashes) -> ReplicasCompared | None:
        if self._request is not None:  # a rank did not answer the request of the previous comparison
            return self._conclude(self._request)
        replicas = job.round.validation.replicas
        if not replicas:
            return self._find_replicas(job, step, hashes)
        dispute = _find_mismatch(_groups(dict(enumerate(replicas))), hashes)
        if dispute is None:
            return ReplicasCompared(self._round, step)
        self._request = _DetailRequest(step, dispute, (dispute.ranks[0], _differing_rank(dispute, hashes)))
        for rank in self._request.asked:
            slot = job.round.assignments[rank]
            self.questions.append((slot.agent.name, RequestParameterHashes(slot.slot, self._round, step)))
        return None

    def _find_replicas(self, job: JobState, step: int, hashes: Hashes) -> ReplicasCompared | None:
        first = self._first
        plan = job.round.resumes_from
        if not first:
            self._first = hashes
            # Only a difference right after the restore is known to come from the checkpoint.
            is_restored = plan is not None and step <= plan.resume.step + 1
            if not is_restored:
                return None
            diverged = _find_mismatch(_groups(dict(enumerate(job.round.validation.former_replicas))), hashes)
            if diverged is None:
                return None
            return ReplicasCompared(self._round, step, dispute=diverged)
        # Unchanged parameters prove nothing. The device kind is part of the key, as other kinds may round differently.
        changed = {
            rank: (self._kinds[rank], first[rank], value) for rank, value in hashes.items() if first[rank] != value
        }
        alike = [ranks for ranks in _groups(changed) if len(ranks) > 1]
        if not alike:
            return None
        replicas = list(range(len(hashes)))
        for ranks in alike:
            for rank in ranks:
                replicas[rank] = ranks[0]
        return ReplicasCompared(self._round, step, tuple(replicas))

    def _record_answer(self, rank: int, message: HashedParameters) -> ReplicasCompared | None:
        request = self._request
        if request is None or message.step != request.step:
            return None
        request.answers[rank] = message
        return self._conclude(request) if request.answers.keys() == set(request.asked) else None

    def _conclude(self, request: _DetailRequest) -> ReplicasCompared:
        self._request = None
        wrong, right = (request.answers.get(rank) for rank in request.asked)
        device = wrong.device if wrong is not None else ""
        parameter = ""
        if wrong is not None and right is not None:
            compared = zip(wrong.names, wrong.values, right.values, strict=False)
            parameter = next((name for name, here, there in compared if here != there), "")
        dispute = replace(request.dispute, device=device, parameter=parameter)
        return ReplicasCompared(self._round, request.step, dispute=dispute)


def _groups(values: Mapping[int, object]) -> list[list[int]]:
    """Group ranks by value, in rank order."""
    groups: dict[object, list[int]] = {}
    for rank in sorted(values):
        groups.setdefault(values[rank], []).append(rank)
    return list(groups.values())


def _find_mismatch(replicas: list[list[int]], hashes: Hashes) -> ReplicaMismatch | None:
    """Return the mismatch in the first group of data-parallel replicas that has one, or None if all groups agree."""
    for ranks in replicas:
        (majority, count), *others = Counter(hashes[rank] for rank in ranks).most_common()
        if others and 2 * count > len(ranks):
            differing = tuple(rank for rank in ranks if hashes[rank] != majority)
            return ReplicaMismatch(differing, tuple(rank for rank in ranks if hashes[rank] == majority))
        if others:
            return ReplicaMismatch(tuple(ranks), ())
    return None


def _differing_rank(dispute: ReplicaMismatch, hashes: Hashes) -> int:
    """Return a rank whose parameter hash differs from that of the first suspect rank."""
    return next(rank for rank in (*dispute.peers, *dispute.ranks) if hashes[rank] != hashes[dispute.ranks[0]])

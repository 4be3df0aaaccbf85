"""Chooses the slots that are suspected of a step's rejected results.

The hot spare, the root cause and the count of unreliable devices all follow these rules:

1. In a pipeline, only one stage is suspected. The ranks agree on it (`worker_runtime/results/pipeline.py`).
2. If a NaN has begun on ranks of one node, those are the suspects.
3. Otherwise they are the ranks of the check that has failed on the fewest, because one rank's wrong loss corrupts the
   gradients of all ranks. In a model-parallel job, that is a guess, so the other ranks are not cleared.
"""

from collections.abc import Collection, Mapping

from .....protocol.host.grouping import grouped
from ...state.diagnoses import CaseKey
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ...state.round import RoundState
from .exclusions import has_groups


def suspected_check(by_check: Mapping[str, Collection[SlotRecord]], origin: str | None) -> str:
    """Return the check whose slots are the suspects. `origin` is the check that shows where a NaN has begun, if any."""
    if origin is not None and origin in by_check and _is_one_node(by_check[origin]):
        return origin
    return min(by_check, key=lambda check: (len(by_check[check]), check != origin, check))


def suspected_cases(round: RoundState) -> list[CaseKey]:
    """Return the cases of the suspects among the rejected results that have ended `round`."""
    keys = sorted(round.validation.unaccepted)
    keys = [key for key in keys if key.step == keys[0].step]
    by_check = grouped((key.check, round.assignments[key.rank]) for key in keys)
    check = suspected_check(by_check, round.validation.origin)
    return [key for key in keys if key.check == check]


def has_origin(round: RoundState, keys: list[CaseKey]) -> bool:
    """Whether the suspects' cases `keys` show that a NaN has begun on one node."""
    return keys[0].check == round.validation.origin and _is_one_node([round.assignments[key.rank] for key in keys])


def blame_suspects(round: RoundState) -> None:
    """Make a suspect the root cause, whichever rank has reported its rejected result first."""
    if round.validation.unaccepted:
        round.faults.blame_results_of({key.rank for key in suspected_cases(round)})


def note_uncleared(job: JobState, round: RoundState, keys: list[CaseKey]) -> None:
    """Remember all ranks that may be the cause, in case the step fails again. `keys` are the suspects' cases."""
    validation = round.validation
    ranks = {key.rank for key in validation.unaccepted} | validation.peers
    suspects = [round.assignments[key.rank] for key in keys]
    if has_origin(round, keys):
        # An expert on another node may have sent the NaN. Its rank has then failed a check too.
        ranks = {rank for rank in ranks if round.assignments[rank].node != suspects[0].node}
        ranks.update(key.rank for key in keys)
    elif validation.other_stages or has_groups(job):
        ranks |= validation.other_stages
    else:  # the loss of a data-parallel rank does not depend on the others
        ranks = {key.rank for key in keys}
    job.diagnoses.uncleared = {rank: round.assignments[rank] for rank in ranks}
    job.diagnoses.uncleared_step = keys[0].function, keys[0].step


def _is_one_node(records: Collection[SlotRecord]) -> bool:
    return len({record.node for record in records}) == 1

"""The rules that choose among a framework's own checkpoints."""

from dataclasses import replace

import pytest

from perdure.worker_runtime.training.boundary.checkpoint_choice import (
    Candidate,
    Choice,
    NativeCheckpointFormat,
    Relation,
    choose,
    find_checkpoint,
)

FIRST, SECOND = (1,), (2,)
FIRST_LOAD = Choice(None)
LOST = Choice(None, is_lost=True)


def own(step, **facts):
    return Candidate(step, step, **facts)


def named(step, **facts):
    return Candidate(step, step, Relation.NAMED, **facts)


def other(step, **facts):
    return Candidate(step, step, Relation.OTHER, **facts)


CASES = {
    "nothing": ([], FIRST_LOAD),
    "the highest step": ([own(4), own(12), own(8)], Choice(12)),
    "the first in a tie": ([Candidate("first", 4), Candidate("second", 4)], Choice("first")),
    "the latest attempt after a rollback": ([own(18, attempt=FIRST), own(8, attempt=SECOND)], Choice(8)),
    "the highest step if an attempt is unknown": ([own(18, attempt=FIRST), own(8, attempt=SECOND), own(4)], Choice(18)),
    "only the attempts of the rivals count": (
        [own(18, attempt=FIRST), own(8, attempt=SECOND), own(4, is_whole=False)],
        Choice(8),
    ),
    "a whole one before a higher step": ([own(4), own(8, is_whole=False)], Choice(4)),
    "a whole one before a later attempt's": (
        [own(4, attempt=FIRST), own(8, attempt=SECOND, is_whole=False)],
        Choice(4),
    ),
    "a partial one as the last resort": ([own(4, is_whole=False), own(8, is_whole=False)], Choice(8)),
    "an older one instead of a damaged one": ([own(4), own(8, is_damaged=True)], Choice(4)),
    "a partial one instead of a damaged one": ([own(4, is_whole=False), own(8, is_damaged=True)], Choice(4)),
    "only damaged ones": ([own(4, is_damaged=True), other(8)], LOST),
    "only another training's": ([other(8)], FIRST_LOAD),
    "only another training's damaged one": ([other(8, is_damaged=True)], FIRST_LOAD),
    "an own one before another training's": ([other(8, attempt=SECOND), own(4, attempt=FIRST)], Choice(4)),
    "the step of a rollback": ([other(8), named(4)], Choice(4)),
    "a rollback happens once": ([named(4), own(6, is_whole=False)], Choice(6)),
    "a rollback from a damaged one": ([own(8, is_damaged=True), named(4)], Choice(4)),
    "a damaged step of a rollback": ([named(4, is_damaged=True)], FIRST_LOAD),
}


@pytest.mark.parametrize("case", CASES)
def test_the_rules(case):
    candidates, expected = CASES[case]
    assert choose(candidates) == expected


class Checksummed(NativeCheckpointFormat):
    """A format whose corruption shows only in the validation."""

    def __init__(self, steps, corrupt):
        self.candidates = {step: own(step) for step in steps}
        self.corrupt = corrupt
        self.validated = []

    def list_candidates(self):
        return list(self.candidates.values())

    def validate(self, checkpoint):
        self.validated.append(checkpoint)
        if checkpoint in self.corrupt:
            self.candidates[checkpoint] = replace(own(checkpoint), is_damaged=True)
        return checkpoint not in self.corrupt

    def commit(self, checkpoint):
        self.candidates[checkpoint] = own(checkpoint)


@pytest.mark.parametrize(
    ("corrupt", "others", "expected", "validated"),
    [
        ([], [], Choice(12), [12]),
        ([12], [], Choice(8), [12, 8]),
        ([12], [Candidate("perdure's", 8)], Choice("perdure's"), [12, "perdure's"]),
        ([4, 8, 12], [], LOST, [12, 8, 4]),
    ],
)
def test_the_search_validates_only_what_it_has_chosen(corrupt, others, expected, validated):
    checkpoints = Checksummed([4, 8, 12], corrupt)
    assert find_checkpoint(checkpoints, others) == expected
    assert checkpoints.validated == validated

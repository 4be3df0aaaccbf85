"""Whether a round of Megatron resumes from a checkpoint, does the first load, or is refused."""

import itertools
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.origin import (
    FULL_LOAD,
    Origin,
    ResumeCandidate,
    decode_origin,
    first_load_options,
)
from perdure.integrations.megatron.checkpoints.resume.load_decision import LoadDecision, as_candidate, judge
from perdure.protocol.training import new_attempt_id
from perdure.worker_runtime.training.boundary.checkpoint_choice import choose


def choose_candidate(checkpoints, options, attempt="new/0"):
    return choose([as_candidate(checkpoint, Origin(options, attempt=attempt)) for checkpoint in checkpoints]).checkpoint


def options(repeat=0, rollback_id=None, **fields):
    given = {**FULL_LOAD, "save": "run", "load": "./run/", "pretrained_checkpoint": None, **fields}
    return first_load_options(SimpleNamespace(**given), repeat, rollback_id)


def test_changed_options_for_the_first_load_apply_again():
    different = [
        *(options(load=each) for each in (None, "other")),
        options(load=None, pretrained_checkpoint="base"),
        options(load=None, repeat=1),
        *(options(**{name: not FULL_LOAD[name]}) for name in ("finetune", "load_optim", "load_rng")),
        *(options(ckpt_step=4, rollback_id=each) for each in (None, "again")),
    ]
    for written, current in itertools.product(different, repeat=2):
        saved = ResumeCandidate(8, decode_origin(Origin(written).stamped()), "run")
        assert choose_candidate([saved], current) == (saved if written is current else None)
        assert choose_candidate([saved], options(pretrained_checkpoint="base")) == saved


def test_checkpoints_without_an_origin_load_as_in_plain_bridge():
    durable, local = ResumeCandidate(8, None, "run"), ResumeCandidate(6, None)
    chosen = [choose_candidate([local, durable], options(**each)) for each in ({}, {"load": None}, {"ckpt_step": 4})]
    assert chosen == [durable, local, None]


def test_a_step_from_before_a_rollback_is_not_resumed():
    abandoned, later = ResumeCandidate(18, Origin({}, 1.0)), ResumeCandidate(8, Origin({"ckpt_step": 4}, 2.0), "run")
    assert choose_candidate([abandoned, later], {}) == later


def test_a_wrong_clock_does_not_make_an_older_checkpoint_win():
    def saved(step, created, attempt):
        return ResumeCandidate(step, Origin(created=created, attempt=attempt))

    newest = saved(12, 1.0, "10/1")
    for older in (saved(8, 9.0, "10/1"), saved(18, 9.0, "10/0"), saved(18, 9.0, "f/1"), saved(18, 9.0, "")):
        assert choose_candidate([older, newest], {}) == newest


@pytest.mark.parametrize("has_records", [(True, False), (False, True)])
def test_the_later_attempt_wins_although_only_one_has_a_training_record(has_records):
    def saved(step, began, has_record):
        attempt_id = new_attempt_id(7, began, after=0) if has_record else began
        return ResumeCandidate(step, Origin(attempt=f"{attempt_id:x}/0"))

    earlier = saved(8, 1_800_000_000, has_records[0])
    later = saved(4, 1_800_000_060, has_records[1])
    assert choose_candidate([earlier, later], {}) == later


def test_an_attempt_resumes_its_checkpoints_although_a_new_process_has_other_options():
    saved = ResumeCandidate(8, Origin({"ckpt_step": 4}, attempt="a/0"), "run")
    assert [choose_candidate([saved], {"ckpt_step": 8}, each) for each in ("a/0", "a/1", "b/0")] == [saved, None, None]


@pytest.mark.parametrize(
    ("element", "step", "first_load", "is_refused"),
    [
        (("7", "2", "two"), 20, {}, True),
        (("7", "2", "two"), 8, {"load": None}, True),
        (("7", "2", "two"), 8, {}, False),
        (("7", "2", "one"), 20, {}, False),
        (("8", "2", "two"), 20, {}, False),
        ((), 20, {}, False),
    ],
)
def test_an_array_element_does_not_take_over_a_siblings_training(element, step, first_load, is_refused):
    saved = ResumeCandidate(step, Origin(first_load, element=("7", "1", "one")), "run")
    decision = judge(saved, Origin(first_load, last_step=20, element=element), is_restart=False)
    assert decision is (LoadDecision.REFUSE_SIBLING if is_refused else LoadDecision.RESUME)


@pytest.mark.parametrize(
    ("step", "recipe", "expected"),
    [(8, "a", LoadDecision.RESUME), (8, "b", LoadDecision.REFUSE_SIBLING), (20, "a", LoadDecision.REFUSE_SIBLING)],
)
def test_a_chain_continues_an_unfinished_fine_tuning_with_the_same_recipe(step, recipe, expected):
    options = {"load": "pretrained", "finetune": True}
    saved = ResumeCandidate(step, Origin(options, recipe="a", element=("7", "1", "one")), "run")
    current = Origin(options, recipe=recipe, last_step=20, element=("7", "2", "two"))
    assert judge(saved, current, is_restart=False, is_chain=True) is expected


@pytest.mark.parametrize(
    ("fields", "step", "is_chosen"),
    [({}, 6, True), ({"rollback_id": "again"}, 6, True), ({}, 9, False), ({"finetune": True}, 6, False)],
)
def test_a_rollback_may_name_a_step_that_only_perdure_has(fields, step, is_chosen):
    local = ResumeCandidate(step, Origin(attempt="01d"))
    current = Origin(options(ckpt_step=6, **fields), attempt="new")
    assert choose([as_candidate(local, current, rollback_step=6)]).checkpoint == (local if is_chosen else None)


NO_OPTIMIZER = {"lacks": ("optim",)}
FINISHED = {"recipe": "other", "last_step": 8}
NESTED = {"nested_model": "other", "last_step": 8}
VERDICTS = {
    "a whole checkpoint": ({}, {}, {}, LoadDecision.RESUME),
    "another experiment's end": (FINISHED, {"load": None}, {}, LoadDecision.FIRST_LOAD),
    "another experiment's end, as load": (FINISHED, {}, {}, LoadDecision.RESUME),
    "another experiment's middle": (FINISHED | {"last_step": 20}, {"load": None}, {}, LoadDecision.RESUME),
    "another nested model's end": (NESTED, {"load": None}, {}, LoadDecision.FIRST_LOAD),
    "the same nested model's end": (NESTED | {"nested_model": "own"}, {"load": None}, {}, LoadDecision.RESUME),
    "an earlier release's end": (NESTED | {"nested_model": ""}, {"load": None}, {}, LoadDecision.RESUME),
    "this attempt's end": (FINISHED | {"attempt": "new"}, {"load": None}, {}, LoadDecision.RESUME),
    "no optimizer": (NO_OPTIMIZER, {}, {}, LoadDecision.REFUSE_INEXACT),
    "no optimizer, at the end": (NO_OPTIMIZER, {}, {"last_step": 8}, LoadDecision.RESUME),
    "no optimizer, as asked": (NO_OPTIMIZER, {"load_optim": False}, {}, LoadDecision.FIRST_LOAD),
    "no optimizer, and another load": (NO_OPTIMIZER, {"load": "base"}, {}, LoadDecision.FIRST_LOAD),
    "no optimizer, after a fault": (
        NO_OPTIMIZER | {"attempt": "new"},
        {"load_optim": False},
        {},
        LoadDecision.REFUSE_INEXACT,
    ),
    "no attempt, in a new job": (NO_OPTIMIZER | {"attempt": ""}, {"load_optim": False}, {}, LoadDecision.FIRST_LOAD),
    "no attempt, after a fault": (
        NO_OPTIMIZER | {"attempt": ""},
        {"load_optim": False},
        {"is_restart": True},
        LoadDecision.REFUSE_INEXACT,
    ),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_the_decision_on_the_chosen_checkpoint(case):
    saved, first_load, facts, expected = VERDICTS[case]
    found = ResumeCandidate(8, Origin(**{"attempt": "old"} | saved), "run")
    current = Origin(first_load, attempt="new", nested_model="own")
    assert judge(found, current, **{"is_restart": False} | facts) is expected

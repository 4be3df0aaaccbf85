"""The decisions about Megatron's saves, as a table. test_guarded_saves.py has them with a directory."""

import pytest

from perdure.integrations.megatron.checkpoints.megatron_writer.save_record import Retention, Save, SaveRecord
from perdure.integrations.megatron.checkpoints.origin import Origin


def begin(record, step, *, is_persistent=True):
    save = Save(step, "save" if is_persistent else "non_persistent", is_persistent, retain_interval=None)
    record.begin(save)
    return save


def failing_retries(record, steps, save_interval):
    tried = []
    for step in steps:
        if record.take_retry(step):
            tried.append(step)
            record.fail(begin(record, step), step, save_interval)
    return tried


@pytest.mark.parametrize(
    ("save_interval", "tried"),
    [(40, [42, 46, 54, 70, 90, 110]), (None, [42, 46, 54, 70, 102]), (1000, [42, 46, 54, 70, 102])],
)
def test_the_distance_doubles_up_to_half_an_interval(save_interval, tried):
    record = SaveRecord()
    record.fail(begin(record, 40), 40, save_interval)
    assert failing_retries(record, range(40, 120), save_interval) == tried


@pytest.mark.parametrize(("is_persistent", "tried"), [(True, []), (False, [60])])
def test_a_pending_save_postpones_a_retry_and_only_a_persistent_one_replaces_it(is_persistent, tried):
    record = SaveRecord()
    record.fail(begin(record, 40), 45, 40)
    later = begin(record, 50, is_persistent=is_persistent)
    assert failing_retries(record, range(50, 60), 40) == []
    record.commit(later)
    assert failing_retries(record, range(60, 70), 40) == tried


@pytest.mark.parametrize(("tracked", "tried"), [(0, [46, 54]), (40, [])])
def test_an_interrupted_save_is_made_up_for_at_once(tracked, tried):
    record = SaveRecord()
    record.resume(45, Origin(uncommitted=(40,)), tracked, 40)
    assert failing_retries(record, range(46, 60), 40) == tried


def test_a_restart_keeps_the_distance():
    """Otherwise a save that ends its round would do so after every first step."""
    first = SaveRecord()
    first.resume(45, Origin(uncommitted=(40,)), 0, 40)
    second = SaveRecord()
    second.resume(50, Origin(uncommitted=(46,), missing_since=first.missing_since), 0, 40)
    assert failing_retries(second, range(51, 80), 40) == [62]


def test_saves_that_are_given_up_get_a_retry():
    record = SaveRecord()
    begin(record, 40)
    record.give_up(41, 40)
    assert (record.pending, record.saved_step) == ([], None)
    assert failing_retries(record, range(41, 46), 40) == [44]


@pytest.mark.parametrize("older_commits", [True, False])
def test_the_end_of_an_older_save_does_not_hide_a_failure(older_commits):
    record = SaveRecord()
    older = begin(record, 4)
    record.fail(begin(record, 5), 5, 40)
    assert not record.needs_repeat(5), "the older one would be finalized after the repetition"
    if older_commits:
        record.commit(older)
    else:
        record.fail(older, 5, 40)
    assert (record.has_failed(5), record.needs_repeat(5), record.missing_since) == (True, True, 5)
    assert failing_retries(record, range(5, 9), 40) == [7]


def test_a_final_save_is_repeated_once():
    record = SaveRecord()
    answers = []
    for _ in range(3):
        record.fail(begin(record, 5), 5, 4)
        answers.append(record.needs_repeat(5))
    assert answers == [True, False, False]


def test_the_failure_of_an_overtaken_save_needs_no_retry():
    record = SaveRecord()
    older = begin(record, 4)
    elsewhere = begin(record, 5, is_persistent=False)
    record.commit(begin(record, 6))
    assert (record.is_overtaken(older), record.is_overtaken(elsewhere)) == (True, False)
    record.commit(elsewhere)
    record.fail(older, 7, 4)
    assert (record.saved_step, failing_retries(record, range(7, 20), 4)) == (6, [])


@pytest.mark.parametrize(
    ("first_step", "tracked", "step", "expected"),
    [
        (0, -1, 4, Retention()),
        (0, 4, 8, Retention(deleted_step=4)),
        (0, 8, 12, Retention()),
        (0, 4, 10, Retention(deleted_step=4, missing_step=8)),
        (0, -1, 10, Retention(missing_step=8)),
        (0, 10, 12, Retention(deleted_step=10)),
        (0, 4, 16, Retention(deleted_step=4, missing_step=8)),
        pytest.param(10, -1, 12, Retention(), id="a training that continues from another directory"),
        pytest.param(10, 20, 12, Retention(), id="a rollback"),
        pytest.param(4, 20, 10, Retention(missing_step=8), id="a failure after a rollback"),
    ],
)
def test_what_save_retain_interval_keeps(first_step, tracked, step, expected):
    record = SaveRecord()
    record.first_step = first_step
    assert record.retention(Save(step, "save", is_persistent=True, retain_interval=8), tracked) == expected

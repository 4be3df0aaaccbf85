"""After which steps Megatron saves again, once a save is missing."""

import pytest

from perdure.integrations.megatron.checkpoints.megatron_writer.save_retries import SaveRetries
from perdure.integrations.megatron.checkpoints.origin import Origin, decode_origin


def failing_retries(retries, steps, save_interval):
    tried = []
    for step in steps:
        if retries.take(step):
            tried.append(step)
            retries.note_failure(step, step, save_interval)
    return tried


@pytest.mark.parametrize(
    ("save_interval", "tried"),
    [(40, [42, 46, 54, 70, 90, 110]), (None, [42, 46, 54, 70, 102]), (1000, [42, 46, 54, 70, 102])],
)
def test_the_distance_doubles_up_to_half_an_interval(save_interval, tried):
    retries = SaveRetries(Origin())
    retries.note_failure(40, 40, save_interval)
    assert failing_retries(retries, range(40, 120), save_interval) == tried


def test_a_commit_ends_the_retries_and_a_pending_save_postpones_one():
    origin = Origin()
    retries = SaveRetries(origin)
    retries.note_failure(40, 45, 40)
    origin.uncommitted = (50,)
    assert failing_retries(retries, range(45, 60), 40) == []
    origin.uncommitted = ()
    retries.note_commit()
    assert failing_retries(retries, range(60, 120), 40) == []


@pytest.mark.parametrize(("tracked", "tried"), [(0, [46, 54]), (40, [])])
def test_an_interrupted_save_is_made_up_for_at_once(tracked, tried):
    retries = SaveRetries(Origin())
    retries.note_resume(45, Origin(uncommitted=(40,)), tracked, 40)
    assert failing_retries(retries, range(46, 60), 40) == tried


def test_a_restart_keeps_the_distance():
    """Otherwise a save that ends its round would do so after every first step."""
    first = Origin()
    SaveRetries(first).note_resume(45, Origin(uncommitted=(40,)), 0, 40)
    first.uncommitted = (46,)
    retries = SaveRetries(Origin())
    retries.note_resume(50, decode_origin(first.stamped()), 0, 40)
    assert failing_retries(retries, range(51, 80), 40) == [62]

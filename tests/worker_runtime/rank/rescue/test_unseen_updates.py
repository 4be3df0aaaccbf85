"""Steps without an update count as trained only if the state has changed, which is rarely compared."""

from unittest.mock import Mock

from perdure.worker_runtime.rank.rescue.unseen_updates import SEEN_STEPS, UnseenUpdates


def test_ordinary_steps_never_compare_the_state_and_skipped_batches_rarely():
    unseen = UnseenUpdates()
    compare = Mock(return_value=False)
    assert not any(unseen.end_step(updates, compare) for updates in [*range(1, 51), *[50] * 100])
    assert compare.call_count == 7


def test_a_graph_in_every_other_step_is_one_habit_which_ends_after_many_ordinary_steps():
    unseen = UnseenUpdates()
    compare = Mock(return_value=True)
    assert [unseen.end_step(updates, compare) for updates in (1, 1, 2, 2, 3)] == [False, True, False, True, False]
    assert (unseen.is_habit, compare.call_count) == (True, 1)
    for updates in range(4, 4 + SEEN_STEPS):
        unseen.end_step(updates, compare)
    assert not unseen.is_habit

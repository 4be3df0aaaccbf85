"""The transitions of a step, with real snapshots. tests/faults/steps has the order of its effects in real jobs."""

from inspect import currentframe
from unittest.mock import MagicMock, Mock

import pytest
import torch

from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.interrupts.safe_points import HoldReason, hold
from perdure.worker_runtime.rank.rescue.step_state import StateInParts, StepState
from perdure.worker_runtime.rank.step_cycle import TRANSITIONS, Event, Phase

from .rescuing_rank import Rank

CALLS = {
    Event.BEGIN_UPDATE: lambda rank: rank.cycle.begin_update(2, StateInParts(rank)),
    Event.END_UPDATE: lambda rank: rank.cycle.end_update(2),
    Event.ABANDON_UPDATE: lambda rank: rank.cycle.abandon_update(),
    Event.ENTER_BLOCK: lambda rank: rank.cycle.enter_block(2, StepState(rank.entries)),
    Event.LEAVE_BLOCK: lambda rank: rank.cycle.leave_block(Mock()),
    Event.ABANDON_BLOCK: lambda rank: rank.cycle.abandon_block(),
    Event.REACH_BOUNDARY: lambda rank: rank.cycle.reach_boundary(2, "has a reason"),
    Event.MISS_BOUNDARY: lambda rank: rank.cycle.miss_boundary("has a reason"),
    Event.CLOSE: lambda rank: rank.cycle.close(),
}
PATHS = {
    Phase.COMPUTING: [],
    Phase.UPDATING: [Event.BEGIN_UPDATE],
    Phase.AT_BOUNDARY: [Event.BEGIN_UPDATE, Event.END_UPDATE],
    Phase.IN_BLOCK: [Event.ENTER_BLOCK],
    Phase.AFTER_BLOCK: [Event.ENTER_BLOCK, Event.LEAVE_BLOCK],
    Phase.CLOSED: [Event.CLOSE],
}


def rank_in(phase):
    """Return a rank that has finished step 1, and is in that phase of step 2."""
    rank = Rank().train(1)
    rank.cycle.end_step(1, MagicMock(), None)
    for event in PATHS[phase]:
        CALLS[event](rank)
    assert rank.cycle.phase is phase
    return rank


@pytest.mark.parametrize("phase", Phase)
def test_an_event_has_its_transition_or_no_effect_at_all(phase):
    for event, call in CALLS.items():
        rank = rank_in(phase)
        rank.rescuing.updates = updates = Mock(is_off=False)
        updates.enter.return_value.is_alone = False
        call(rank)
        assert rank.cycle.phase is TRANSITIONS[phase].get(event, phase), event
        assert bool(updates.method_calls) == (event in TRANSITIONS[phase]) or event is Event.CLOSE, event


@pytest.mark.parametrize("phase", Phase)
def test_the_end_of_a_step_is_reported_and_saved_in_any_phase(phase):
    loop = MagicMock()
    rank_in(phase).cycle.end_step(2, loop, None)
    loop.round.ping.assert_called_once_with(2)
    loop.round.checkpointer.save.assert_called_once()


@pytest.mark.parametrize("end", [lambda cycle: cycle.abandon_update(), lambda cycle: cycle.end_update(7)])
def test_an_update_that_misses_its_boundary_is_torn_and_defers_no_interrupt(end):
    rank = rank_in(Phase.UPDATING)
    assert rank.rescuing.call.is_shielded
    end(rank.cycle)
    rank.cycle.end_update(2)
    assert not rank.updates.can_save(2)
    assert not rank.rescuing.call.is_shielded


@pytest.mark.parametrize(
    ("phase", "event"),
    [
        (Phase.UPDATING, Event.ENTER_BLOCK),
        (Phase.IN_BLOCK, Event.ENTER_BLOCK),
        (Phase.IN_BLOCK, Event.BEGIN_UPDATE),
        (Phase.AFTER_BLOCK, Event.BEGIN_UPDATE),
    ],
)
def test_a_step_that_is_marked_twice_ends_the_rescues_and_not_the_training(phase, event):
    rank = rank_in(phase)
    CALLS[event](rank)
    assert not rank.cycle.leave_block(Mock())
    rank.cycle.end_step(2, MagicMock(), None)
    assert rank.cycle.phase is Phase.COMPUTING
    assert "use one block for each step" in rank.causes[0]


def test_each_part_learns_of_a_steps_end_once():
    rank = rank_in(Phase.UPDATING)
    check = rank.check
    check.open(Enter(0, 0, 1, 0, 1, "", 0, "job"), Settings, Mock())
    try:
        rank.cycle.begin(1, None)
        check.note_backward([torch.ones(())])
        check.finish_record = Mock(wraps=check.finish_record)
        loop = MagicMock()
        loop.round.checkpointer.save = lambda step, state: rank.cycle.after_copy(Mock(step=step), Mock(tiers=()))
        records = rank.records
        rank.cycle.end_step(2, loop, None)
    finally:
        rank.cycle.close()
    assert rank.records == records + 1
    for method in (check.finish_record, loop.round.ping, loop.round.must_save, loop.round.should_stop):
        method.assert_called_once_with(2)


def test_no_signal_raises_the_interrupt_while_an_update_begins_or_ends():
    rank = Rank()
    reasons = []

    def ask(*args, **kwargs):
        reasons.append(hold(currentframe(), Rank.train.__code__))

    rank.rescuing.note_shield = ask
    rank.train(1, after=ask)
    assert reasons == [HoldReason.LOCK, None, HoldReason.LOCK, HoldReason.LOCK]

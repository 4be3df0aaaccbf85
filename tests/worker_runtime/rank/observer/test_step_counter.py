"""What an optimizer's state says about the steps that it has run."""

from types import SimpleNamespace

import pytest

from perdure.worker_runtime.rank.observer.step_counter import steps_of


@pytest.mark.parametrize(
    ("states", "steps"),
    [
        ([], None),
        ([{"step": 7.0}], 7),
        ([{"momentum_buffer": 1.0}], 0),
        ([{"step": 0.0, "sum": 0.0}], None),  # a new Adagrad
        ([{"step": 0.0}, {"step": 7.0}], 7),  # its first parameter is frozen
    ],
)
def test_only_a_state_that_has_trained_has_steps(states, steps):
    assert steps_of(SimpleNamespace(state=dict(enumerate(states)), param_groups=[{}])) == steps

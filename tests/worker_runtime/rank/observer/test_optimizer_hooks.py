"""Which calls of optimizers end a training step."""

import pytest

from perdure.worker_runtime.rank.observer.optimizer_hooks import OptimizerHooks

OPTIMIZERS = {name: object() for name in "abc"}


@pytest.mark.parametrize(
    ("calls", "steps"),
    [
        ("Aa Aa Aa", 3),
        ("AaBb AaBb AaBb", 3),  # a generator and a discriminator
        ("ABba ABba", 2),  # one wraps the other
        ("AAaa AAaa", 2),  # a subclass calls its base class
        ("Aa Aa Cc Cc Cc", 4),  # a new optimizer is first taken for a second one
        ("A Aa", 1),  # the first step raised an exception
    ],
)
def test_a_turn_of_the_loop_is_one_step(calls, steps):
    counted = []
    hooks = OptimizerHooks(lambda: counted.append(1), lambda: False)
    for call in calls.replace(" ", ""):
        (hooks.before if call.isupper() else hooks.after)(OPTIMIZERS[call.lower()], (), {})
    assert len(counted) == steps

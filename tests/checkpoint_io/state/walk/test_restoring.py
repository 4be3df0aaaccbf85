"""A resume equals a pause: trainers whose state dicts leave something out continue exactly, or are refused."""

import re
import warnings

import pytest
import torch

import perdure
from perdure import checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch
from perdure.worker_runtime.rescue.snapshot import Snapshots, rewound

from ...restore.test_target import equal, saved  # noqa: F401
from .trainers import CHANGE, EXACT, REFUSED

# ruff: noqa: F811

LAST = 8


@pytest.fixture
def log():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.filterwarnings("always", "perdure")
        yield lambda: "\n".join(str(warning.message) for warning in caught)


def run(trainer, save, stops, *, is_rescued=False):
    """Train to the last step, with a new set-up after each of `stops`. Return the final weights."""
    path = None
    for first, last in zip([0, *stops], [*stops, LAST], strict=True):
        entries, train = trainer(first)
        state, snapshots = perdure.exact_state(**entries), Snapshots()
        changes = state["perdure"]["changes"]
        if path is not None:
            checkpoint_io.load(path, state)
        for step in range(first + 1, last + 1):
            train(step)
            if step == first + 1:
                changes.confirm()
                changes.state_dict()  # as the check after a job's first step does
            if is_rescued:
                snapshots.forget_modules()
                snapshot = snapshots.take(state)
        if is_rescued:
            state = rewound(snapshot.tree(), snapshot)
        if last != LAST:
            path = save(state)
    model = entries["model"]
    return dict(model) if isinstance(model, dict) else model.state_dict()


@pytest.mark.parametrize("name", EXACT)
def test_two_resumes_are_exact(saved, log, name):
    calm = run(EXACT[name], saved, [])
    equal(run(EXACT[name], saved, [CHANGE + 1, CHANGE + 3]), calm)
    equal(run(EXACT[name], saved, [1, CHANGE], is_rescued=True), calm)


@pytest.mark.parametrize("reason", REFUSED)
def test_a_change_that_cannot_come_back_is_reported_by_the_save_and_refused(saved, log, reason):
    with pytest.raises(StateMismatch, match=f"{reason}.*repeat the change.*inexact_data=allow"):
        run(REFUSED[reason], saved, [CHANGE + 1])
    assert re.search(f"{reason}.*will be refused", log())

"""Fixtures that the tests of restored changes share."""

import warnings
from types import SimpleNamespace

import pytest

from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.state import changes as changes_module
from perdure.worker_runtime.training.state import doubts


@pytest.fixture
def log():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.filterwarnings("always", "perdure")
        yield lambda: "\n".join(str(warning.message) for warning in caught)


@pytest.fixture
def strict(monkeypatch):
    """Let the states belong to a round with `inexact_data=refuse`."""
    settings = Settings(inexact_data="refuse")
    monkeypatch.setattr(changes_module, "Settings", lambda **_: settings)
    monkeypatch.setattr(doubts, "current_round", lambda: SimpleNamespace(settings=settings, resume=None))

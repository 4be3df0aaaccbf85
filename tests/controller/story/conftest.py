"""Fixtures for the job history tests."""

from pathlib import Path

import pytest

from .past import Past


@pytest.fixture
def past(tmp_path: Path) -> Past:
    """The journal of a job with three ranks and no hot spare, running round 0."""
    written = Past(tmp_path)
    written.opened()
    written.attached()
    written.entered(0, 0, 1, 2)
    return written

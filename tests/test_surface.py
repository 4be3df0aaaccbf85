"""The public surface keeps everything that a release offered, and changes only together with its pin."""

import sys

import pytest

import perdure

from .pins import HERE, comparable, pinned
from .surface import RELEASED
from .tree import tracked
from .warm import run_warm

WITHDRAWN = {"exit 2 USAGE", "event begins_anew", "event too_wide"}
"""What the second release changed in the first, and the event of a limit that is gone. CHANGELOG.md lists these."""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("surface")]


@pytest.fixture(scope="module")
def surface():
    done = run_warm([sys.executable, "-P", HERE / "surface.py"])
    assert done.returncode == 0, done.stderr
    return comparable(done.stdout)


@pytest.mark.parametrize("release", RELEASED)
def test_every_released_interface_still_exists(surface, release):
    assert sorted(pinned(release) - surface - WITHDRAWN) == []


def test_every_change_is_pinned(surface):
    assert {path.stem for path in tracked("tests/stored/surface")} == {*RELEASED, perdure.__version__}
    changed = sorted(surface ^ pinned(perdure.__version__))
    assert changed == [], "if these are meant to be public, run: python -P tests/surface.py --pin"

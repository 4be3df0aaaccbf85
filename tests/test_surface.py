"""The public surface keeps everything that the latest release offered, and changes only together with its pin."""

import re
import sys

import pytest

import perdure

from .pins import HERE, comparable, pinned
from .surface import RELEASED
from .tree import tracked
from .warm import run_warm

WITHDRAWN = ()
"""Patterns for the beginnings of the release's lines that are gone on purpose. CHANGELOG.md lists these."""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("surface")]


@pytest.fixture(scope="module")
def surface():
    done = run_warm([sys.executable, "-P", HERE / "surface.py"])
    assert done.returncode == 0, done.stderr
    return comparable(done.stdout)


def test_every_released_interface_still_exists(surface):
    gone = pinned(RELEASED) - surface
    assert sorted(line for line in gone if not any(re.match(each, line) for each in WITHDRAWN)) == []


def test_every_change_is_pinned(surface):
    assert {path.stem for path in tracked("tests/stored/surface")} == {RELEASED, perdure.__version__}
    changed = sorted(surface ^ pinned(perdure.__version__))
    assert changed == [], "if these are meant to be public, run: python -P tests/surface.py --pin"

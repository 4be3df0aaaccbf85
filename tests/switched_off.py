"""Fails a test in which an optional part is switched off, unless it has the marker `switches_off`.

A job survives a bug in such a part, so the test's own assertions would not show it.
"""

import re
from contextlib import suppress

import pytest

from perdure.protocol.optional import switches
from perdure.protocol.optional.parts import PartFailure

from .suites import NOT_QUICK

DEPTH = 5
"""How deep a run directory may lie in a test's `tmp_path`."""


def switched_off_in(folder):
    return logged_in(folder, "switched_off")


def logged_in(folder, event):
    """Return the lines of `event`, from the logs of all jobs in `folder`."""
    lines = []
    for depth in range(DEPTH):
        with suppress(OSError):  # a test may have damaged the directory
            logs = [log for log in folder.glob("*/" * depth + "perdure.jsonl") if log.is_file()]
            lines += [line for log in logs for line in log.read_bytes().splitlines()]
    return [line.decode() for line in lines if re.search(rb'"event": ?"%s"' % event.encode(), line)]


def _raise_instead(part, where, error, **_):
    raise error


@pytest.fixture(autouse=True)
def no_part_is_switched_off(request):
    markers = {marker.name for marker in request.node.iter_markers()}
    folder = None
    handler = switches.Switch.handler
    with pytest.MonkeyPatch.context() as patch:
        if "switches_off" not in markers:
            patch.setattr(PartFailure, "of", _raise_instead)
            if "tmp_path" in request.fixturenames and markers & NOT_QUICK:
                folder = request.getfixturevalue("tmp_path")
        yield
    switches.reset_switches(handler)
    if folder is not None:
        assert not switched_off_in(folder), "a bug in an optional part, or the test lacks the marker switches_off"

"""A fixture that gives warm starts (tests/warm.py) to the writer processes that a test starts itself.

Hundreds of tests start one, and its imports cost more than most of those tests. A forked process inherits neither the
signal mask nor the resource limits of the test. A test that depends on those, or on the start itself, is marked `cold`.
"""

import os
import subprocess
from types import SimpleNamespace

import pytest

from perdure.protocol.host import children

from .. import warm


@pytest.fixture(autouse=True)
def warm_children(request):
    if request.node.get_closest_marker("cold") or request.node.get_closest_marker("netns"):
        yield
        return
    warm.LightPopen.template(warm.LightPopen, os.environ)  # now, because tests count descriptors and child processes
    owner = os.getpid()

    def popen(command, **options):
        if os.getpid() != owner:  # a forked child cannot adopt the template's processes
            return subprocess.Popen(command, **options)
        return warm.LightPopen(command, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(children, "subprocess", SimpleNamespace(Popen=popen, DEVNULL=subprocess.DEVNULL))
        yield

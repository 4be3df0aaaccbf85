"""Extends tests/warm.py to all processes of a run, because imports would take most of its CPU time.

The run's template imports this module, and with it whatever its programs would import later.
"""

import importlib
import os
import socket
import subprocess
import sys
import traceback
from contextlib import suppress
from types import SimpleNamespace

from perdure.checkpoint_io.saving import measurements, standby_interval
from perdure.protocol.host import children
from perdure.worker_runtime.rank.rescue import boundary_cost

from .. import steady, warm
from . import linux

LATE_IMPORTS = (
    *(f"perdure.cli.control.{name}_command" for name in ("checkpoint", "drain", "reload", "rollback", "set", "stacks")),
    "perdure.checkpoint_io.state.dtensor_chunks",
    "perdure.checkpoint_io.storage.objects",
    "perdure.checkpoint_io.writer.process",
    "obstore.store",
    "tabulate",
)
"""Not every environment has all of these."""
DURABLE = "durable"
"""The durable disk, relative to the working directory of the run."""
HAS_ELAPSED = standby_interval.Agreement.has_elapsed
LEAST_COPIES = dict(measurements.LEAST_COPIES)
"""tests/steady.py replaces these two. The nodes get them back, because the oracle allows any choice of `auto`."""


def preload():
    for name in LATE_IMPORTS:
        with suppress(ImportError):
            importlib.import_module(name)


def boot_node():
    """Make this process a machine of its own, and then be the template that forks the machine's agents.

    The arguments are the socket for requests, the host name, and pairs of a path and the place to mount it.
    """
    descriptor, host_name, *paths = sys.argv[1:]
    linux.unshare(linux.NEW_MOUNTS | linux.NEW_HOST_NAME)
    socket.sethostname(host_name)
    for source, target in zip(paths[::2], paths[1::2], strict=True):
        linux.mount(source, target, flags=linux.BIND)
    if os.path.ismount(DURABLE):  # a copy of a mount that is read-only at present would stay so
        linux.mount("disk", DURABLE, flags=linux.REMOUNT | linux.BIND)
    is_steady = boundary_cost.FREE_S == steady.STRETCHED_S
    assert is_steady != (warm.UNSTEADY in os.environ), "exactly the jobs with all defaults have the real limits"
    standby_interval.Agreement.has_elapsed = HAS_ELAPSED
    measurements.LEAST_COPIES.update(LEAST_COPIES)
    requests = socket.socket(fileno=int(descriptor))
    requests.send(b"booted")
    warm._run(warm._serve(requests))


def fork_helpers_of_rank():
    """Let this rank fork its writer processes. Call this before the rank has threads or uses a GPU.

    A process can adopt only its own descendants, so each rank needs a template of its own.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if not os.fork():
        _serve_rank(theirs)
    theirs.close()

    class OfRank(warm.LightPopen):
        def template(self, env):
            return ours

    children.subprocess = SimpleNamespace(Popen=OfRank, DEVNULL=subprocess.DEVNULL)


def _serve_rank(requests):
    try:
        # The agent must see the rank's descriptors close when the rank dies.
        os.closerange(3, requests.fileno())
        os.closerange(requests.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
        warm._show([__name__], dict(os.environ))
        warm._run(warm._serve(requests))
    except Exception:
        traceback.print_exc()
        os._exit(1)
    finally:
        os._exit(0)  # never return to the trainer


preload()

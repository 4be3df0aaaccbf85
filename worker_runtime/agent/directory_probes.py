"""Probes a directory in a thread, to find out whether its file system answers; see `machine/probes.py`."""

import os
import sys
import time
from contextlib import suppress

import trio

from ...protocol.host.background import start_thread
from .context import AgentContext
from .options import AgentOptions


def job_directories(options: AgentOptions) -> tuple[str, ...]:
    """Return the working directory, and those of the script, the run and Python. This touches none of them."""
    scripts = [word for word in options.command if word.endswith(".py") and not word.startswith("-")]
    directories = [os.curdir, *map(os.path.dirname, scripts[:1]), str(options.run_dir), sys.prefix]
    with suppress(OSError):  # the working directory was deleted
        directories = [os.path.abspath(directory) for directory in directories]
    return tuple(dict.fromkeys(directories))


def probe(directory: str) -> None:
    """Ask the server of `directory` two questions, and return once it has answered. This writes nothing."""
    # No client has cached the absence of a name that was never used.
    with suppress(OSError):
        os.lstat(os.path.join(directory, f".perdure-probe-{os.urandom(8).hex()}"))
    # On some file systems, this also asks the data servers. Lustre does not; see `health/blocked_reads.py`.
    with suppress(OSError):
        os.statvfs(directory)


def start_probe(context: AgentContext, directory: str) -> None:
    """Probe `directory` in a thread of its own, and tell the agent's state machine when that returns."""
    token = trio.lowlevel.current_trio_token()
    returned = trio.Event()

    def run() -> None:
        probe(directory)
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(returned.set)

    async def wait() -> None:
        await returned.wait()
        context.do(context.machine.probe_returned(directory, time.monotonic()))

    try:
        start_thread("perdure-probe", run)
    except RuntimeError:  # at the limit of threads, the timeout counts without a probe
        returned.set()
    context.nursery.start_soon(wait)

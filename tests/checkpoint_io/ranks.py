"""Ranks of torch.distributed on this machine, for a test: `run_ranks(2, SOURCE, ARGUMENT)`."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent
from typing import NamedTuple

from ..warm import WarmPopen, run_warm

EXIT = """
import atexit, os, sys, threading
threading._shutdown()
atexit._run_exitfuncs()
sys.stdout.flush()
sys.stderr.flush()
os._exit(0)
"""
"""Ends a program as Python would, but without finalizing the interpreter.

A gloo thread may still be freeing the tensors of the last collective. It takes the GIL for that, which aborts a process
that is finalizing. A `DeviceMesh` keeps those threads alive even after `destroy_process_group`.
"""


class EndedRank(NamedTuple):
    """A rank's exit code and output."""

    code: int
    stdout: str
    stderr: str


def run_ranks(count: int, source: str, *arguments: str, popen: type[WarmPopen] = WarmPopen) -> list[EndedRank]:
    """Run a program in `count` ranks with torchrun's environment, and wait for them to exit."""

    def run(rank: int) -> EndedRank:
        place = {"RANK": str(rank), "WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        environment = {**os.environ, **place, "GLOO_SOCKET_IFNAME": "lo"}
        command = [popen.python, "-W", "ignore", "-c", dedent(source) + EXIT, *arguments]
        done = run_warm(command, popen=popen, env=environment)
        return EndedRank(done.returncode, done.stdout, done.stderr)

    with socket.socket() as held, ThreadPoolExecutor(count) as threads:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # reserves the port for the store
        held.bind(("", 0))
        port = held.getsockname()[1]
        return list(threads.map(run, range(count)))

"""The guard: a small process that kills the ranks if the agent is killed, so that no orphan keeps holding a GPU.

The guard reads a pipe from the agent, which the kernel closes however the agent dies. Unless the agent wrote GOODBYE
first, the guard sends SIGTERM, and after a grace period SIGKILL, to every process that has the agent's token in its
environment.

The agent's side is `guarding.py`. The guard process loads only this module, `tree.py` and `syscalls.py`.
"""

import os
import signal
import time

from .tree import is_exiting, kill_all, marked, send

GOODBYE = b"goodbye\n"
GRACE_S = 1.0
KILL_TIMEOUT_S = 20.0
"""How long the guard keeps trying to kill the processes."""
PAUSE_S = 0.02


def main() -> None:
    """Kill the agent's descendants if its pipe (stdin) closes without GOODBYE. Its first line is PERDURE_TOKEN."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        # A signal sent to every process of the job must not kill the guard before the agent.
        signal.signal(number, signal.SIG_IGN)
    received = b""
    while chunk := os.read(0, 4096):
        received += chunk
    token, _, rest = received.partition(b"\n")
    if token and rest != GOODBYE:
        kill_marked(b"PERDURE_TOKEN=" + token)


def kill_marked(mark: bytes) -> None:
    """Terminate, then kill, every process with `mark` (`NAME=value`) in its environment."""
    started = time.monotonic()
    for entry in marked((mark,)):
        send(entry.key, signal.SIGTERM)
        send(entry.key, signal.SIGCONT)
    while (left := marked((mark,))) and time.monotonic() < started + KILL_TIMEOUT_S:
        if time.monotonic() > started + GRACE_S and not all(is_exiting(entry.pid) for entry in left):
            kill_all(lambda: marked((mark,)))
        time.sleep(PAUSE_S)


BOOT = (
    "import sys, types; root = types.ModuleType('perdure_guard'); root.__path__ = [sys.argv[1].rsplit('/', 3)[0]]; "
    "here = types.ModuleType('perdure_guard.worker_runtime.agent.processes'); here.__path__ = [sys.argv[1]]; "
    "sys.modules.update({root.__name__: root, here.__name__: here}); "
    "from perdure_guard.worker_runtime.agent.processes.guard import main; main()"
)
"""The guard's `-c` program, whose argument is this directory.

Empty packages stand in for `perdure` and for this directory, because importing the real ones would load much more.
"""

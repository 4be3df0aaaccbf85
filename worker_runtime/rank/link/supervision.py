"""Detects whether an agent supervises this process, and holds the socket and heartbeat page inherited from it.

A forked child, such as a DataLoader worker, is not a rank and must not use them.
"""

import gc
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NoReturn

from ....protocol.errors import PerdureError
from ....protocol.names import Slot
from ...collectives.compilations import report_compilations
from ...shared import death_watch, stacks
from ...shared.beat_page import W_AUTO, W_DEBUGGED, W_STACKS, W_STACKS_FILE, W_TRAINER_PID, BeatPage
from ...shared.sockets import is_agent_socket
from ...shared.threads import is_main_thread
from ..hub_uploads import keep_keys_from_hub
from .debugger import report_debuggers
from .exit_watch import ExitWatch, at_exit, record_exit_codes

FIX = "start it with `perdure run -- python YOUR_SCRIPT`"


class NotSupervised(PerdureError, RuntimeError):
    """This process was not started by `perdure run`, so it would not be restarted after a fault.

    Raised by `require`. The message gives the reason.

    Example:
        ```python
        try:
            perdure.require()
        except perdure.NotSupervised as error:
            logging.warning("training without fault tolerance: %s", error)
        ```
    """


class Supervision:
    """The heartbeat page and socket inherited from the agent, kept until the process exits. Raises NotSupervised."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        try:
            self.socket_fd = int(environ["PERDURE_RANK_FD"])
            page_fd = int(environ["PERDURE_BEAT_FD"])
            self.slot = Slot(environ["PERDURE_SLOT"])
            self.generation = int(environ["PERDURE_GENERATION"])
        except KeyError as missing:
            raise NotSupervised(f"{missing.args[0]} is not set; {FIX}") from None
        except ValueError as error:
            raise NotSupervised(f"a PERDURE_* environment variable is invalid ({error}); {FIX}") from None
        self._check_socket()
        try:
            self.page = BeatPage.attach(page_fd)
        except (OSError, ValueError) as error:
            raise NotSupervised(f"this is not the process that the agent started ({error}); {FIX}") from None
        self.page.words[W_TRAINER_PID] = os.getpid()
        if is_main_thread():
            death_watch.hold(page_fd)
            self.page.words[W_STACKS], self.page.words[W_STACKS_FILE] = stacks.register()
        report_compilations(self.page.words)
        report_debuggers()
        keep_keys_from_hub()
        self.exit_watch = ExitWatch(self.socket_fd, self.page)
        self.calls = 0
        """How many resilient functions the process has called."""
        self.on_fork: Callable[[], None] | None = None
        """Closes the socket in a forked child. Set by `AgentLink` while that uses the socket."""
        os.set_inheritable(self.socket_fd, False)
        os.set_inheritable(page_fd, False)

    def release_after_fork(self) -> None:
        """Release the heartbeat page and the socket to the agent, in a forked child."""
        self.page.detach_after_fork()
        if self.on_fork is not None:
            self.on_fork()
        else:
            os.close(self.socket_fd)

    def _check_socket(self) -> None:
        # A child started by exec inherits the rank's environment, but the descriptor is closed or is another file.
        try:
            if not is_agent_socket(self.socket_fd):
                raise NotSupervised(f"fd {self.socket_fd} is not an agent's socket; {FIX}")
        except OSError:
            raise NotSupervised(f"this process was started by a trainer, not by an agent; {FIX}") from None


class _ThisProcess:
    """Process-wide state. The heartbeat page is never unmapped, because a trainer may keep a `Round` forever."""

    supervision: Supervision | None = None
    forked = False


def _after_fork() -> None:
    # The garbage of earlier rounds may hold process groups, whose destructors crash without their threads.
    gc.freeze()
    if _ThisProcess.supervision is not None and not _ThisProcess.forked:
        _ThisProcess.forked = True
        _ThisProcess.supervision.release_after_fork()


def supervision() -> Supervision:
    """Return this process's `Supervision`. Raises NotSupervised if no agent started the process."""
    if _ThisProcess.supervision is None:
        _ThisProcess.supervision = Supervision(os.environ)
        os.register_at_fork(after_in_child=_after_fork)
    elif _ThisProcess.forked:
        raise NotSupervised(f"this process was forked by a trainer, not started by an agent; {FIX}")
    return _ThisProcess.supervision


def is_job_debugged() -> bool:
    """Whether any process of this rank's job is in a debugger, or the job waits for a stalled file system."""
    supervised = _ThisProcess.supervision
    return supervised is not None and bool(supervised.page.words[W_DEBUGGED])


def follows_other_program() -> bool:
    """Whether an earlier program of this rank's shell script has run a round. This makes no process the trainer."""
    if _ThisProcess.supervision is not None:
        return _ThisProcess.supervision.calls == 0 and bool(_ThisProcess.supervision.page.words[W_AUTO])
    try:
        is_rank = is_agent_socket(int(os.environ["PERDURE_RANK_FD"]))
        return is_rank and bool(BeatPage.attach(int(os.environ["PERDURE_BEAT_FD"])).words[W_AUTO])
    except (KeyError, OSError, ValueError):
        return False


def report_early_exit() -> None:
    """Arrange to notify the agent if this process starts to exit before it has called a resilient function.

    Children inherit the rank's environment, so the rank itself is recognized by being the session leader.
    """
    pid = os.getpid()
    if "PERDURE_RANK_FD" not in os.environ or os.getsid(0) != pid:
        return

    def begins() -> None:
        if _ThisProcess.supervision is None and os.getpid() == pid:
            with suppress(NotSupervised):
                supervision().exit_watch.begins()

    record_exit_codes()
    at_exit(begins)


def require() -> None:
    """Check that this process runs under `perdure run`.

    Without this check, a `resilient` function in an unsupervised process prints a notice and runs once.

    Raises:
        NotSupervised: If no perdure agent started this process. That includes children of a rank.

    Example:
        ```python
        if __name__ == "__main__":
            perdure.require()
            train()
        ```
    """
    supervision()


def refuse_thread() -> NoReturn:
    where = "a function decorated with perdure.resilient runs in the main thread only"
    raise RuntimeError(f"{where}: an interrupt cannot reach another thread; call it from {sys.argv[0]}'s main thread")

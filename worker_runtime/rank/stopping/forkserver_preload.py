"""Makes multiprocessing's fork server ignore SIGTERM, when that server imports this module. Its children do not.

The server still exits by itself, once its rank and all its children have ended.
"""

import os
import signal
import sys
from types import FrameType


def _ignore(number: int, frame: FrameType | None) -> None:
    pass


def _restore_in_child() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _protect_server() -> None:
    is_server = any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv)
    if not is_server or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return
    # The handler covers the threads of libraries. The mask keeps a new child's signal pending, which it would lose.
    signal.signal(signal.SIGTERM, _ignore)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.register_at_fork(after_in_child=_restore_in_child)


_protect_server()

"""Lets a restore wait for the durable tier or another node while that fails with an error that may pass.

Otherwise the round would fail, and repeated failures after a restore count against the checkpoint.
"""

import threading
from collections.abc import Callable
from time import monotonic
from typing import TypeVar

from ...protocol.host.files import TRANSIENT
from .read_watch import RESUME_WATCH

PAUSE_S = 1.0

_T = TypeVar("_T")


def patiently(read: Callable[[], _T], limit_s: float, ended: threading.Event | None = None) -> _T:
    """Repeat `read` while the storage fails, until `limit_s` have passed or `ended` is set. The rank is not hung."""
    until = monotonic() + limit_s
    ended = ended or threading.Event()
    is_first = True
    while True:
        try:
            return read()
        except OSError as error:
            if error.errno not in TRANSIENT or monotonic() + PAUSE_S >= until:
                raise
            if is_first:
                RESUME_WATCH.log(f"to wait for the storage, for up to {limit_s:g} s: {error}")
            is_first = False
            RESUME_WATCH.on_progress()
            if ended.wait(PAUSE_S):
                raise

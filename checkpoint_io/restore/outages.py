"""Lets a restore wait for the durable tier or another node while that fails with an error that may pass.

Otherwise the round would fail. If it does, the controller must know whether the storage is away or only this checkpoint
cannot be read, because an outage must not make the job go back to an older one. So the rank then tests others.
"""

import threading
from collections.abc import Callable
from contextlib import closing
from time import monotonic

from ...protocol.host.files import OUTAGE, TRANSIENT
from ..directory.catalog import files_of
from ..format.names import committed_name, committed_steps, data_name
from ..storage.location import Location, storage
from .read_watch import RESUME_WATCH

PAUSE_S = 1.0
OTHERS_TESTED = 16
"""A lost storage target rarely has files of only one checkpoint. But every rank makes this test in an outage."""


def patiently[T](read: Callable[[], T], limit_s: float, ended: threading.Event | None = None) -> T:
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


def is_other_checkpoint_readable(root: Location, step: int) -> bool | None:
    """Whether one of the newest checkpoints in `root`, except `step`, is readable. None says nothing of an outage."""
    try:
        others = set(committed_steps(storage(root).names())) - {step}
    except OSError as error:
        return False if error.errno in OUTAGE else None
    is_outage = False
    for other in sorted(others, reverse=True)[:OTHERS_TESTED]:
        try:
            _read_a_byte(root / committed_name(other))
        except OSError as error:
            is_outage = is_outage or error.errno in OUTAGE
        else:
            return True
    return False if is_outage else None


def _read_a_byte(checkpoint: Location) -> None:
    with closing(storage(files_of(checkpoint) / data_name(0, 0)).open()) as file:
        file.read_at(1, 0)

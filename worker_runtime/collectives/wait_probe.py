"""Records in the beat page whether the main thread is waiting for other ranks.

The agent needs this to distinguish a rank that waits for another rank's long work from a rank that hangs
(`agent/machine/long_work.py`). The probe runs in a background thread and patches nothing, so it also works in a script
without a resilient function. It does nothing until the trainer has been quiet for a quarter of the shortest timeout.

The probe also recognizes a rank that shadows the collectives of other ranks in torch's `Join` context manager, which
`DistributedDataParallel.join()` uses. Such a rank cannot ping, so each shadowed iteration counts as progress.

A rank that waits for a DataLoader is recorded too. It polls the workers, so it executes Python even if they are stuck.
"""

import atexit
import sys
import threading
from contextlib import suppress
from time import monotonic_ns, time_ns
from types import FrameType

from ...protocol.host.background import start_thread
from ..cpython.frames import callers, main_frame, module_of
from ..shared.beat_page import (
    W_AUTO,
    W_COLLECTIVE_LIMIT,
    W_ENTERED,
    W_HEARTBEAT,
    W_IN_COLLECTIVE,
    W_IN_LOADER,
    W_LEFT,
    W_PAUSE_UNTIL,
    W_PING,
    W_RESUMED,
    W_SHORTEST_LIMIT,
    BeatPage,
)
from .backends import c10d_frames
from .devices import has_queued_work, uses_cuda
from .operations import operations

_JOIN = "torch.distributed.algorithms.join"
_LOADER = "torch.utils.data.dataloader"
_WAITING_MODULES = frozenset(
    {
        _JOIN,
        "perdure.worker_runtime.rank.vote.store",
        "torch.distributed.distributed_c10d",
        "torch.distributed.rendezvous",
        "torch.distributed.utils",
        "torch.distributed._functional_collectives",
        "torch.nn.parallel.distributed",
    }
)
"""The main thread is in a collective if its innermost frame is in one of these modules."""
_WRAPPERS = frozenset(f"{__name__.rpartition('.')[0]}.{name}" for name in ("waits", "hooks"))
_WAITING_WRAPPERS = frozenset({"wait", "_wait_until_served"})
"""The functions in `_WRAPPERS` that wait for other ranks."""

PROBES_PER_LIMIT = 16
"""How often a quiet trainer is probed within the shortest timeout."""


class WaitProbe:
    def __init__(self, page: BeatPage) -> None:
        self._page = page
        self._due_ns = 0
        self._instruction: tuple[int, int] | None = None
        """Where the main thread was at the last probe."""
        self._shadowed: int | None = None
        """How many iterations the main thread had shadowed in `Join` at the last probe."""
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def probe(self) -> None:
        """Check whether the main thread waits for other ranks, if a check is due. Never raises."""
        words = self._page.words
        now = monotonic_ns()
        limit_ns = words[W_SHORTEST_LIMIT]
        last_sign = max(words[W_ENTERED], words[W_PING], words[W_LEFT], words[W_HEARTBEAT])
        if not limit_ns or now - last_sign < limit_ns // 4:
            words[W_IN_COLLECTIVE] = 0
            words[W_IN_LOADER] = 0
        elif now >= self._due_ns:
            self._due_ns = now + limit_ns // PROBES_PER_LIMIT
            # The main thread may be creating or destroying the process groups that are being inspected.
            with suppress(Exception):
                words[W_IN_COLLECTIVE] = now if self._is_waiting(now, limit_ns) else 0

    def _is_waiting(self, now: int, limit_ns: int) -> bool:
        words = self._page.words
        frame = main_frame()
        if frame is None or "torch.distributed" not in sys.modules:
            return False
        words[W_IN_LOADER] = _LOADER in map(module_of, callers(frame))
        shadowed = self._shadowed
        self._shadowed = _shadowed_iterations(frame)
        if self._shadowed is not None and self._shadowed != shadowed:
            words[W_RESUMED] = now
        instruction = self._instruction
        self._instruction = (id(frame.f_code), frame.f_lasti)
        if is_in_wait(frame):
            return True
        # In a backward pass, or while the host waits for a GPU, only the Flight Recorder shows the collective. Reading
        # it takes milliseconds with the GIL held, so it is read only while the main thread is blocked.
        if instruction != self._instruction or now - words[W_AUTO] < limit_ns // 8:
            return False
        round_began_ns = time_ns() - (now - words[W_ENTERED]) if words[W_ENTERED] else 0
        begun = operations(round_began_ns).begun
        # A pipeline that overlaps its transfers leaves some pending while it works, also in a pause.
        if words[W_PAUSE_UNTIL] > now and not words[W_COLLECTIVE_LIMIT]:
            return any(operation.number for operation in begun)
        return bool(begun)

    def start(self) -> None:
        """Call `probe` from a new thread until `stop`, for a process that has no runtime thread."""
        self._thread = start_thread("perdure-probe", self._run)
        atexit.register(self.stop)  # the interpreter must not exit while the thread is in torch's C++ code

    def stop(self) -> None:
        """End the thread that `start` has started, if any."""
        if self._thread is not None:
            atexit.unregister(self.stop)
            self._stop.set()
            self._thread.join(5.0)
            self._thread = None

    def _run(self) -> None:
        words = self._page.words
        while not self._stop.wait(min(words[W_SHORTEST_LIMIT] / 1e9 / PROBES_PER_LIMIT or 1.0, 1.0)):
            if not words[W_AUTO]:  # otherwise a resilient function has begun, and its runtime thread probes
                self.probe()


def is_in_wait(frame: FrameType) -> bool:
    """Return whether a thread with this innermost frame is in a call that waits for other ranks."""
    module = module_of(frame)
    return module in _WAITING_MODULES or (module in _WRAPPERS and frame.f_code.co_name in _WAITING_WRAPPERS)


def is_at_other_work() -> bool:
    """Return whether the main thread is in no known wait for a rank or a GPU, and the default stream is empty.

    This would invalidate the capture of a CUDA graph, so call it only while an operation is pending.
    """
    frame = main_frame()
    if frame is None or is_in_wait(frame) or any(c10d_frames()):
        return False
    if not uses_cuda():  # gloo's collectives are also waited for in C++, as at the end of a backward pass
        return not module_of(frame).startswith(("torch.", "perdure.worker_runtime.collectives."))
    if module_of(frame).startswith("torch.cuda"):
        return False
    try:
        return not has_queued_work()
    except RuntimeError:  # the device has failed
        return False


def _shadowed_iterations(frame: FrameType | None) -> int | None:
    """Return how many iterations a thread has shadowed other ranks in torch's `Join.__exit__`; None if not there."""
    for caller in callers(frame):
        if caller.f_code.co_name == "__exit__" and module_of(caller) == _JOIN:
            return caller.f_locals.get("i", 0)
    return None

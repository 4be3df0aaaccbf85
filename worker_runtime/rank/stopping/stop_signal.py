"""Handles the signal with which a scheduler asks a job to save and exit (`exit_signal`).

Slurm sends the signal to every process at once, and other schedulers to any one of them. The default action would kill
the rank and lose the progress since the last checkpoint. Instead the rank reports the signal to its agent and
continues, and the whole job stops after a common step. If the trainer has its own handler, that handler stays in place,
and also receives the signal when the stop is requested in another way.

DataLoader workers receive the signal too, and torch lets it kill them. With `exit_signal_handler_for_dataloader` they
ignore it unless their own rank has sent it.
"""

import mmap
import os
import signal
from collections.abc import Callable
from multiprocessing import popen_fork
from types import FrameType, ModuleType
from typing import Any

from ....protocol.host.signals import WARNINGS
from ....protocol.patching.patches import Patches
from ....protocol.settings import Settings
from ...shared.beat_page import W_HANDLES_SIGTERM
from .forkserver_workers import TAKE_SIGNALS, protect_forkserver_workers

LOADER_SIGNALS = "torch.utils.data._utils.signal_handling"
"""The torch module that installs the signal handlers of a DataLoader worker."""
_PID_BYTES = 4


class StopSignal:
    """Handles the scheduler's `exit_signal`. Only the main thread calls the methods that set a handler."""

    def __init__(self, words: "memoryview[int]", report: Callable[[int], object]) -> None:
        """`words` is the heartbeat page. `report` is called with the signal number when the signal arrives."""
        self._words = words
        self._report = report
        self._pid = os.getpid()
        self._number = 0
        self._before: Any = signal.SIG_DFL
        self._exit_signal = signal.SIGTERM
        self._forwarded = False

    def take(self, settings: Settings) -> None:
        """Install the handler for `exit_signal`, if the settings ask for one and the trainer has none."""
        self._exit_signal = signal.Signals[settings.exit_signal]
        wanted = self._exit_signal if settings.exit_signal_handler else 0
        if wanted == self._number and (not wanted or signal.getsignal(wanted) is not signal.SIG_DFL):
            return
        self.restore_handler()
        # The agent starts ranks with the scheduler's warning signals ignored, so SIG_IGN means "no handler" there.
        if wanted and signal.getsignal(wanted) is (signal.SIG_IGN if wanted in WARNINGS else signal.SIG_DFL):
            self._before = signal.signal(wanted, self._on_stop)
            self._number = wanted
        self.watch()

    def take_back(self, settings: Settings) -> None:
        """Remove the trainer's handler for SIGTERM, which must not save a checkpoint when its process is replaced."""
        if self.handled_by_trainer():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            self.take(settings)

    def restore_handler(self) -> None:
        number = self._number
        self._number = 0
        if number and signal.getsignal(number) == self._on_stop:
            signal.signal(number, self._before)
        self.watch()

    def watch(self) -> None:
        """Record for the agent whether perdure still handles SIGTERM. The trainer may have replaced the handler."""
        self._words[W_HANDLES_SIGTERM] = (
            self._number == signal.SIGTERM and signal.getsignal(signal.SIGTERM) == self._on_stop
        )

    def handled_by_trainer(self) -> int:
        """Return `exit_signal` or else SIGTERM if the trainer has its own handler for that signal, and 0 otherwise."""
        for number in (self._exit_signal, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and handler not in (self._on_stop, signal.default_int_handler):
                return number
        return 0

    def forward(self, number: int) -> None:
        """Send signal `number` to this process, for the trainer's own handler."""
        self._forwarded = True
        os.kill(self._pid, number)

    def _on_stop(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() == self._pid:
            if not self._forwarded:  # a handler that calls the previous one must not turn a requeue into an end
                self._report(number)
        elif number not in WARNINGS:  # a forked child other than a DataLoader worker
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


class LoaderWorkers:
    """Makes DataLoader workers survive a SIGTERM that does not come from their own rank."""

    def __init__(self) -> None:
        self.protects = True
        self._ended = mmap.mmap(-1, mmap.PAGESIZE)
        """A ring buffer, shared with the children, of the pids to which this process has sent SIGTERM. Its own pid
        stands for all children."""
        self._count = 0
        self._patches = Patches()

    def watch(self, module: ModuleType) -> None:
        """Patch the DataLoader workers' signal setup in `module`, and record which children are terminated."""
        if not hasattr(module, TAKE_SIGNALS):
            return
        self._patches.close()
        self._ended[:] = bytes(len(self._ended))
        parent = os.getpid()

        def take_signals(original: Callable[[], None]) -> None:
            original()
            if self.protects and os.getppid() == parent:
                signal.signal(signal.SIGTERM, lambda number, frame: self._on_worker_sigterm(parent))

        def send_signal(send: Callable[[Any, int], None], child: Any, number: int) -> None:
            if number == signal.SIGTERM and os.getpid() == parent:
                self._note(child.pid)
            send(child, number)

        self._patches.wrap(module, TAKE_SIGNALS, take_signals)
        self._patches.wrap(popen_fork.Popen, "_send_signal", send_signal)
        protect_forkserver_workers(self._patches, module.__name__, lambda: self.protects)

    def unwatch(self) -> None:
        """Undo `watch`, and let SIGTERM kill the remaining DataLoader workers again, as Python's exit requires."""
        self._patches.close()
        self._note(os.getpid())

    def _note(self, pid: int) -> None:
        at = self._count * _PID_BYTES % len(self._ended)
        self._ended[at : at + _PID_BYTES] = pid.to_bytes(_PID_BYTES, "little")
        self._count += 1

    def _on_worker_sigterm(self, parent: int) -> None:
        """Handle SIGTERM in a DataLoader worker: exit only if its rank has sent the signal or has died."""
        pids = memoryview(self._ended[:]).cast("i")
        if os.getppid() != parent or parent in pids or os.getpid() in pids:
            os._exit(0)  # as torch's own handler does

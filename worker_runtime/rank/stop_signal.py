"""The signal by which a scheduler asks a job to save and leave (`exit_signal`): a rank passes it on, and goes on.

Slurm sends it to every process at once, others to any one of them. Its default action would kill the rank, and with it
what the job has done since its last save. So the rank tells its agent, and the whole job stops after a common step.
A handler of the trainer's own is left alone, and gets the signal when the job is asked to end by any other route.

The workers of a DataLoader get the signal, too, and torch has them die of it unless their own rank sends it. With
`exit_signal_handler_for_dataloader` they do so only then.
"""

import mmap
import os
import signal
from collections.abc import Callable
from multiprocessing import popen_fork
from types import FrameType, ModuleType
from typing import Any

from ...protocol.host.signals import WARNINGS
from ...protocol.settings import Settings
from ..shared.beat_page import W_OUTLIVES

LOADER_SIGNALS = "torch.utils.data._utils.signal_handling"
"""The module of torch by which a DataLoader's worker takes its signals."""
_TAKE_SIGNALS = "_set_worker_signal_handlers"
_PID_BYTES = 4


class StopSignal:
    """`take` and `give_back` are for the main thread, the other methods for any thread."""

    def __init__(self, words: "memoryview[int]", tell: Callable[[int], object]) -> None:
        """
        words: of the beat page
        tell: gets the number of the signal when it has come
        """
        self._words = words
        self._tell = tell
        self._pid = os.getpid()
        self._number = 0
        self._before: Any = signal.SIG_DFL
        self._exit_signal = signal.SIGTERM
        self._forwarded = False

    def take(self, settings: Settings) -> None:
        """Handle the job's signal from now on, if it handles one and the trainer does not."""
        self._exit_signal = signal.Signals[settings.exit_signal]
        wanted = self._exit_signal if settings.exit_signal_handler else 0
        if wanted == self._number and (not wanted or signal.getsignal(wanted) is not signal.SIG_DFL):
            return
        self.give_back()
        # The agent has its ranks ignore warnings until somebody handles them.
        if wanted and signal.getsignal(wanted) is (signal.SIG_IGN if wanted in WARNINGS else signal.SIG_DFL):
            self._before = signal.signal(wanted, self._heard)
            self._number = wanted
        self.watch()

    def give_back(self) -> None:
        number, self._number = self._number, 0
        if number and signal.getsignal(number) == self._heard:
            signal.signal(number, self._before)
        self.watch()

    def watch(self) -> None:
        """Note for the agent whether SIGTERM would end this process: the trainer may have taken it since."""
        self._words[W_OUTLIVES] = self._number == signal.SIGTERM and signal.getsignal(signal.SIGTERM) == self._heard

    def handled_by_trainer(self) -> int:
        """Return `exit_signal` or else SIGTERM if the trainer has its own handler for that signal, and 0 otherwise."""
        for number in (self._exit_signal, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and handler not in (self._heard, signal.default_int_handler):
                return number
        return 0

    def forward(self, number: int) -> None:
        """Send signal `number` to this process, for the trainer's own handler."""
        self._forwarded = True
        os.kill(self._pid, number)

    def _heard(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() == self._pid:
            if not self._forwarded:  # a handler that calls the previous one must not turn a requeue into an end
                self._tell(number)
        elif number not in WARNINGS:  # a forked child that is no worker of a DataLoader
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


class LoaderWorkers:
    """Has the workers of DataLoaders outlive a SIGTERM that is not their own rank's."""

    def __init__(self) -> None:
        self.protects = True
        self._ended = mmap.mmap(-1, mmap.PAGESIZE)
        """The pids of children that this process has ended by SIGTERM, which they see, too; the oldest are replaced.
        Its own pid stands for all of them."""
        self._count = 0
        self._undo: list[Callable[[], None]] = []

    def watch(self, module: ModuleType) -> None:
        """Take part in what `module`, which is LOADER_SIGNALS, does in each worker."""
        original: Callable[[], None] | None = getattr(module, _TAKE_SIGNALS, None)
        if original is None or self._undo:
            return
        self._ended[:] = bytes(len(self._ended))
        parent, send = os.getpid(), popen_fork.Popen._send_signal  # pyright: ignore[reportAttributeAccessIssue, reportUnknownVariableType, reportUnknownMemberType]

        def take_signals() -> None:
            original()
            if self.protects and os.getppid() == parent:
                signal.signal(signal.SIGTERM, lambda number, frame: self._outlive(parent))

        def send_signal(child: Any, number: int) -> None:
            if number == signal.SIGTERM and os.getpid() == parent:
                self._note(child.pid)
            send(child, number)

        setattr(module, _TAKE_SIGNALS, take_signals)
        popen_fork.Popen._send_signal = send_signal  # pyright: ignore[reportAttributeAccessIssue]
        self._undo = [
            lambda: setattr(module, _TAKE_SIGNALS, original),
            lambda: setattr(popen_fork.Popen, "_send_signal", send),
        ]

    def unwatch(self) -> None:
        """Workers that are still there die of SIGTERM again: by that Python ends them when it exits."""
        for undo in self._undo:
            undo()
        self._undo.clear()
        self._note(os.getpid())

    def _note(self, pid: int) -> None:
        at = self._count * _PID_BYTES % len(self._ended)
        self._ended[at : at + _PID_BYTES] = pid.to_bytes(_PID_BYTES, "little")
        self._count += 1

    def _outlive(self, parent: int) -> None:
        """In the worker: SIGTERM has come."""
        pids = memoryview(self._ended[:]).cast("i")
        if os.getppid() != parent or parent in pids or os.getpid() in pids:
            os._exit(0)  # as torch has it

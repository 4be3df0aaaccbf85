"""Holds a restarted script before it destroys a checkpoint from which it has not resumed.

The guard reports that the script has resumed (`resume_watch.py`), or that it is about to overwrite or delete an earlier
round's checkpoint. Another rank may have loaded the checkpoint for all, so the controller decides
(`controller/core/policies/retries/overwrite_guard.py`), and the write waits until the agent permits it or kills the
process.

An audit hook sees what Python opens, renames and deletes. `torch.save` and safetensors open files in native code, so
they are wrapped. The guard exists only in restarted processes, and does nothing once the script has resumed.
"""

import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import ModuleType
from typing import Any

from ....protocol.log_events.job import StartedOverEvent
from ....protocol.messages.agent_rank import FromRank
from ....protocol.messages.log_line import LogLine
from ....protocol.patching.patches import Call, Patches
from ....protocol.reports.observation import ResumeEvidence, TrainingSpan
from ...shared.beat_page import W_MAY_OVERWRITE
from .checkpoint_files import EarlierCheckpoints, is_search_cut
from .resume_watch import ResumeWatch
from .step_counter import StepCounter

POLL_S = 0.02
"""The interval at which a held write checks for the permission."""

_EVENTS = frozenset({"open", "os.rename", "os.remove", "shutil.rmtree", "pickle.find_class"})


class RestartGuard:
    """Guards the checkpoints that were written in `spans`, for the process of a rank in `round`."""

    def __init__(
        self,
        round: int,
        spans: Sequence[TrainingSpan],
        words: "memoryview[int]",
        steps: StepCounter,
        send: Callable[[FromRank], bool],
    ) -> None:
        self._round = round
        self._words = words
        self._send = send
        self._files = EarlierCheckpoints(spans)
        self.resume = ResumeWatch(spans, steps, self._resumed)
        self._thread = threading.local()
        self._has_warned = False
        self.is_active = True

    def install(self, patches: Patches) -> None:
        def audit(event: str, arguments: tuple[Any, ...]) -> None:  # a method would cost three times as much per event
            if event in _EVENTS and self.is_active:
                self._on_event(event, arguments)

        sys.addaudithook(audit)
        self.resume.install(patches)
        patches.when_imported("torch.serialization", functools.partial(self._wrap_torch, patches))
        patches.when_imported("safetensors", functools.partial(self._wrap_safetensors, patches))

    def on_training(self) -> None:
        """Warn if the script trains without any sign of having resumed."""
        if self.is_active and os.environ.get("RANK") == "0":
            text = "rank 0 trains without having loaded a checkpoint of an earlier round, so it has probably started"
            self._warn(f"{text} over; the command must resume by itself")

    def _warn(self, text: str) -> None:
        self._send(LogLine.of(StartedOverEvent(text, level="warning")))

    def _wrap_torch(self, patches: Patches, serialization: ModuleType) -> None:
        if hasattr(serialization, "_open_zipfile_writer"):
            patches.intercept(
                serialization, "_open_zipfile_writer", functools.partial(self._before_write, 0, "name_or_buffer")
            )

    def _wrap_safetensors(self, patches: Patches, safetensors: ModuleType) -> None:
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == "safetensors" and "serialize_file" in vars(module):
                patches.intercept(module, "serialize_file", functools.partial(self._before_write, 1, "filename"))

        def opened(handle: object, filename: object = None, *args: Any, **kwargs: Any) -> None:
            self._check(self.resume.on_read, filename)

        # Libraries import the class by name, so only a change of the class itself reaches them all.
        with suppress(AttributeError, TypeError):
            safetensors.safe_open.__init__ = opened

    def _before_write(self, position: int, name: str, call: Call) -> None:
        """Check a call that overwrites the path in the given parameter."""
        self._check(self._on_overwrite, call.get(position, name))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        match event, arguments:
            case "open", (path, _, int(flags)) if flags & os.O_TRUNC:
                self._check(self._on_overwrite, path)
            case "open", (path, _, int(flags)) if not flags & (os.O_WRONLY | os.O_APPEND):
                self._check(self.resume.on_read, path)
            case "os.rename", (_, path, _, -1):
                self._check(self._on_overwrite, path)
            case ("os.remove", (path, -1)) | ("shutil.rmtree", (path, *_)):
                self._check(self._on_delete, path)
            case "pickle.find_class", (str(module), _) if module.startswith("torch.nn.modules."):
                self.resume.on_module_unpickled()
            case _:
                pass

    def _check(self, handle: Callable[[str], None], path: Any) -> None:
        """Call `handle` with an absolute path, unless the guard itself is examining a file."""
        if not self.is_active or getattr(self._thread, "is_busy", False):
            return
        self._thread.is_busy = True
        try:
            with suppress(OSError, TypeError, ValueError):  # a new file, a descriptor or a buffer
                handle(os.path.abspath(os.fsdecode(path)))
        finally:
            self._thread.is_busy = False

    def _resumed(self) -> None:
        if self.is_active:
            self.is_active = False
            self._send(ResumeEvidence(self._round))

    def _on_delete(self, path: str) -> None:
        if lost := self._files.lost_with(path):
            self._on_loss(lost, may_have_others=is_search_cut(path))

    def _on_overwrite(self, path: str) -> None:
        if self._files.is_checkpoint(path):
            self._on_loss([path])

    def _on_loss(self, checkpoints: Sequence[str], *, may_have_others: bool = False) -> None:
        if not may_have_others and (path := next(filter(self._files.is_finished, checkpoints), None)):
            self._hold(path)
        elif not self._has_warned and os.environ.get("RANK") == "0":
            self._has_warned = True
            text = f"rank 0 overwrites or deletes {_shown(checkpoints[0])} without having loaded a checkpoint of an"
            why = "it may be from the setup or an unfinished save"
            why = "there are too many files beside it to search for another checkpoint" if may_have_others else why
            self._warn(f"{text} earlier round; continuing, because {why}")

    def _hold(self, path: str) -> None:
        if self._send(ResumeEvidence(self._round, overwrites=_shown(path))):
            self._thread.is_busy = False  # a signal handler that saves during the wait must be held too
            # The deadline is the agent's: without a controller, it kills the process after `controller_timeout`.
            while not self._words[W_MAY_OVERWRITE]:
                time.sleep(POLL_S)
        self.is_active = False


def _shown(path: str) -> str:
    return path.encode("utf-8", "backslashreplace").decode()

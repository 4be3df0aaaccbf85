"""Gives a step the timeout of an evaluation if it is running forward passes without gradients, as `generate` does.

Rules:
1. Nothing is observed until a step has used LATE_SHARE of `soft_timeout`. The extension cannot wait for the timeout
   itself, because the agents of the ranks that wait for this one must learn of it before theirs expires.
2. The extension is a pause on the heartbeat page. So it covers those ranks, and `hard_timeout` moves with it.
3. It lasts until the next ping and is not renewed, so endless sampling is still a hang.
4. A section or a pause keeps the timeout that the user has given it.

The gradient mode belongs to a thread, so a global forward hook reads it in the main thread. But compiled
code runs no such hook, and a new one may make torch compile again. So a process that has compiled gets none, and there
it suffices that the main thread executes Python without gradients. A wrong guess only delays the detection of a hang.

This module never imports torch.
"""

import sys
import threading
from time import monotonic_ns
from typing import Any

from ....protocol.optional.switches import STRAGGLER_TIMING
from ....protocol.patching.forward_hook import before_inference
from ....protocol.settings import Settings
from ...cpython.pending_calls import MainThreadQuery
from ...shared.beat_page import (
    W_ACTIVE,
    W_AUTO,
    W_COMPILED,
    W_COMPILING,
    W_DEPTH,
    W_IN_COLLECTIVE,
    W_IN_LOADER,
    W_LEFT,
    W_PAUSE_MAX,
    W_PING,
    W_RESUMED,
    W_SAMPLING,
    W_SAMPLING_MAX,
    W_USED,
    W_WATCHED,
)
from ...shared.threads import is_main_thread

LATE_SHARE = 0.75
LONGEST_S = 1e8
"""The length of a pause whose timeout is off."""
_OTHER_TIMEOUTS = (W_PAUSE_MAX, W_DEPTH, W_USED, W_WATCHED, W_ACTIVE)
"""If one of these words is set, `soft_timeout` does not limit the step."""
_GRADIENT_MODE = MainThreadQuery[bool]()


def evaluation_timeout_s(settings: Settings) -> float:
    timeouts = settings.section_timeouts
    name = next(name for name in ("eval", "evaluation", "setup") if name in timeouts)
    return min(timeouts[name], LONGEST_S)


class SamplingWatch:
    """Watches the late steps of one process. The main thread calls `begin`, and the runtime thread `poll`."""

    def __init__(self, words: "memoryview[int]") -> None:
        self._words = words
        self._lock = threading.Lock()
        self._is_in_round = False
        self._has_compiled = False
        self._hook: Any = None
        """The handle of the installed hook."""
        self._has_seen_sampling = False

    def begin(self) -> None:
        self._is_in_round = True

    def end(self) -> None:
        """End the extension and the observation, because the round is over or is interrupted. For either thread."""
        with self._lock:
            self._is_in_round = False
            self._words[W_SAMPLING] = 0
            self._stop_observing()

    @STRAGGLER_TIMING.tolerant()
    def poll(self, settings: Settings) -> None:
        words = self._words
        self._has_compiled |= bool(words[W_COMPILED])
        with self._lock:
            if not self._is_in_round or words[W_COMPILING]:  # the hooks must not change under the compiler
                return
            now = monotonic_ns()
            limit_ns = 1e9 * min(settings.soft_timeout, settings.hard_timeout)
            if not self._is_late(now, limit_ns):
                self._stop_observing()
            elif self._has_seen_sampling:
                words[W_SAMPLING_MAX] = int(1e9 * evaluation_timeout_s(settings))
                words[W_SAMPLING] = now
                self._stop_observing()
            elif now - words[W_AUTO] < (1 - LATE_SHARE) * limit_ns:  # a rank that only waits needs no hook
                self._observe()

    def _is_late(self, now: int, limit_ns: float) -> bool:
        """Whether `soft_timeout` is about to expire, in a step that has had no extension."""
        words = self._words
        if not words[W_PING] or words[W_SAMPLING] > words[W_PING]:
            return False
        progressed_at = max(words[W_PING], words[W_RESUMED], words[W_COMPILED], words[W_LEFT])
        if now - progressed_at < LATE_SHARE * limit_ns:
            return False
        return not any(words[index] for index in _OTHER_TIMEOUTS)

    def _observe(self) -> None:
        torch: Any = sys.modules.get("torch")
        if not hasattr(torch, "nn") or not hasattr(torch, "compiler"):  # its import may be under way
            return
        if self._has_compiled:
            has_gradients = _GRADIENT_MODE.take_answer()
            is_waiting = self._words[W_IN_COLLECTIVE] or self._words[W_IN_LOADER]
            self._has_seen_sampling = has_gradients is False and not is_waiting
            _GRADIENT_MODE.ask(torch.is_grad_enabled)
        elif self._hook is None:
            self._hook = before_inference(torch, self._note_inference)

    def _note_inference(self) -> None:
        if is_main_thread():
            self._has_seen_sampling = True

    def _stop_observing(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        _GRADIENT_MODE.take_answer()
        self._has_seen_sampling = False

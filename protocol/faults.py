"""What can go wrong with a rank, and what is known of it when it does.

A `Fault` is evidence, stated by the one who saw it. Who is to blame is decided in the controller
(`controller/core/state/blame.py`), from all evidence of a round.
"""

from enum import Enum

import msgspec

from .names import Slot

DETAIL_LIMIT = 16_384
"""Characters kept of a traceback or of the last stderr lines; what is longer is cut in the middle, with a mark."""
NO_RESTORE = frozenset({"StateMismatch", "Untrusted", "RepeatedSample"})
"""Exceptions of a restore: the trainer and the checkpoint do not go together. No round changes that, nor does an older
checkpoint."""
DYING = "is dying; the kernel is still freeing its memory"
"""The message of a death whose signal or exit code is not known yet."""

RECOVERY_FAILED = "RecoveryFailed"
"""`Fault.error` of a rank whose abort or teardown has failed or blocked."""
DEVICE_FAULT = "DeviceFault"
"""`Fault.error` of a health check that has found the rank's GPU broken."""


class FaultKind(str, Enum):
    """Every kind of fault. The value is what logs, metrics and the journal say."""

    EXCEPTION = "exception"
    EXIT = "exit"
    SIGNAL = "signal"
    OOM = "oom"
    SOFT_HANG = "soft_hang"
    HARD_HANG = "hard_hang"
    NODE_LOST = "node_lost"
    AGENT_LOST = "agent_lost"
    BARRIER_LATE = "barrier_late"
    HEALTH_CHECK = "health_check"
    WRONG_PARAMETERS = "wrong_parameters"
    """It holds other parameters than its replicas."""


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One piece of evidence that a rank failed.

    slot, generation, round: which process, in which round (NO_ROUND: before its first).
    kind: what was seen.
    message: one line for people.
    detail: traceback or last stderr lines, at most DETAIL_LIMIT characters.
    code: exit code (EXIT), signal number (SIGNAL, OOM) or 0.
    error: the exception's type name, if there was one.
    place: `file:line` of the innermost frame that is the user's, if known. Part of the failure's signature.
    step: the last step that the rank reached, -1 if it never said.
    entered: whether the training function had been entered by this process.
    peer_error: the failure is what a rank sees when *another* one is gone (connection reset, collective timed out).
    in_collective: the main thread was inside a collective when it was interrupted or judged.
    stale_s: for hangs, seconds without progress at the time of judging.
    interpreter_runs: for hangs, only the work stood still, while the main thread ran Python: it did not wait in C for
        somebody else.
    reused: the process had been in an earlier round.
    """

    slot: Slot
    generation: int
    round: int
    kind: FaultKind
    message: str
    detail: str = ""
    code: int = 0
    error: str = ""
    place: str = ""
    step: int = -1
    entered: bool = True
    peer_error: bool = False
    in_collective: bool = False
    stale_s: float = 0.0
    interpreter_runs: bool = False
    reused: bool = False

    @property
    def signature(self) -> str:
        """What makes two failures 'the same': kind, error, code and place, but never the slot, step or message."""
        return ":".join((self.kind.value, self.error, str(self.code), self.place))

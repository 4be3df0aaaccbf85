"""The kinds of rank failure, and the evidence recorded for each.

A `Fault` is evidence from the process that observed it. The controller determines the root cause from all evidence of a
round (`controller/core/state/blame.py`).
"""

import re
from enum import Enum

import msgspec

from .error_texts import SIGNS, Sign, is_gpu_occupied, with_worker_signal, without_hints
from .names import Slot

DETAIL_LIMIT = 16_384
"""Maximum characters of a traceback or stderr tail. The middle of a longer text is replaced by a marker."""
SILENT_NODES_WAIT_S = 300.0
"""The longest outage that a job waits out if several nodes go silent together. A switch reboots in that time."""
WORLD_SIZE_MISMATCH = "WorldSizeMismatch"
"""The exception of a loader that could continue only in a world of the checkpoint's size."""
REFUSAL = "ScriptRefused"
"""The exception with which perdure refuses a script."""

NO_RESTORE = frozenset(
    {
        "StateMismatch",
        "Untrusted",
        "RepeatedSample",
        "DataMismatch",
        "UnsavableState",
        "ConfigurationMismatch",
        REFUSAL,
        WORLD_SIZE_MISMATCH,
    }
)
"""Exceptions that mean that the trainer and the checkpoint are incompatible, or that perdure refuses the script.
Neither a restart nor an older checkpoint would help."""
DYING = "the process has died; its signal or exit code is not known yet"
"""The message for a dying process whose signal or exit code is not known yet."""

RECOVERY_FAILED = "RecoveryFailed"
"""`Fault.error` of a rank whose abort or teardown has failed or blocked."""
GIL_HELD = "GilHeld"
"""`Fault.error` of a rank that is replaced because it held the GIL after the interrupt, and so could not abort."""
DEVICE_FAULT = "DeviceFault"
"""`Fault.error` of a health check that has found the rank's GPU broken."""
UNWRITABLE_SAVE = "UnwritableSave"
"""`Fault.error` of a rank that the controller interrupts, because its node cannot write checkpoints."""
LINK_FLAP = "LinkFlap"
"""`Fault.error` of a health check that has found nothing wrong but a network link that went down."""


class FaultKind(str, Enum):
    """The kind of a fault. The values appear in logs, metrics and the journal."""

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
    """The rank's parameters differ from those of its replicas."""
    RESUME_DIFFERS = "resume_differs"
    """A repeated step has another result in reused processes, so the job tries new ones."""
    OPTIONAL_PART = "optional_part"
    """The job restarts without an optional part of perdure that has failed. `Fault.error` names the part."""


class ErrorOrigin(str, Enum):
    """The origins of an error that point away from the training state."""

    LOADER = "loader"
    MEMORY = "memory"
    """A lack of GPU or host memory."""
    WRITE = "write"
    """A file cannot be written, as on a full disk."""
    AFTER_TRAINING = "after_training"
    """The part of the script that follows the last step."""
    DATA_SETUP = "data_setup"
    """A framework builds its data sets, for which it takes nothing from a checkpoint but its counters."""
    END_OF_DATA = "end_of_data"
    """A framework has steps left, but no samples."""
    END_OF_STREAM = "end_of_stream"
    """An external loader has ended before the last step, as it may also do in an outage or on a bad mount."""


class DeviceError(str, Enum):
    """What a fault shows about the rank's GPU."""

    OUT_OF_MEMORY = "out_of_memory"
    POSSIBLE = "possible"
    """The error names CUDA or one of its libraries, but the GPU may still work."""
    FAILED = "failed"
    """CUDA has a sticky error, or a health check has found the GPU broken. Nothing may be read from it any more."""


_GPU_LIBRARY = re.compile(r"cudnn|cublas|cuda(?![:.]\w)", re.IGNORECASE)
"""Matches neither a device name such as `cuda:0` nor a name in `torch.cuda`."""
_STICKY = re.compile(
    "illegal (memory access|instruction)|misaligned address|device-side assert triggered|launch (failure|timed out)"
    "|uncorrectable|access of peer GPU memory"
)
"""CUDA's texts for its sticky errors, which each library quotes after a prefix of its own."""
WAIT_TIMEOUT_TEXT = re.compile("DeepEP error: (CPU recv )?timeout|Dispatch CPU wait")
"""DeepEP has given up waiting for another rank. Its timeout is often shorter than `soft_timeout`."""


def device_error_of(error: str, message: str) -> DeviceError | None:
    """Classify an error by the name of its type and its text, for where the GPU cannot be asked."""
    if error == DEVICE_FAULT:
        return DeviceError.FAILED
    message = without_hints(message)
    is_from_driver = error == "AcceleratorError" or "CUDA error" in message
    if not is_from_driver and not _GPU_LIBRARY.search(message):
        return None
    if _STICKY.search(message):
        return DeviceError.FAILED
    if SIGNS[Sign.MEMORY].search(message):
        return DeviceError.OUT_OF_MEMORY
    if is_from_driver:
        return DeviceError.FAILED
    return DeviceError.POSSIBLE


class TimeoutSituation(str, Enum):
    """The circumstances of a timeout in which the usual advice for its setting does not fit."""

    NO_OPTIMIZER_STEP = "no_optimizer_step"
    UNANSWERED_ABORT = "unanswered_abort"
    AFTER_PAUSE = "after_pause"
    HOLDS_GIL = "holds_gil"


class ExpiredTimeout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The timeout that a message reports. It is passed on with that message, and stored in the job's history.

    section: The section whose entry in `rank_section_timeouts` has expired.
    label: The text for a list of killed ranks, such as `hard_timeout=90`; empty if the setting's name is enough.
    """

    setting: str
    section: str | None = None
    situation: TimeoutSituation | None = None
    label: str = ""


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One piece of evidence that a rank failed.

    slot, generation, round: The process and its round; NO_ROUND before its first round.
    message: A description whose first line is for the log. torch's hints and native stacks are removed from it.
    detail: The traceback or stderr tail, at most DETAIL_LIMIT characters.
    code: The exit code (EXIT), the signal number (SIGNAL, OOM) or 0.
    error: The exception's type name, if any.
    place: `file:line` of the innermost frame in user code, if known. Part of the failure's signature.
    step: The last step that the rank reported, or -1.
    entered: The process had entered the training function.
    peer_error: The error is a symptom of another rank's failure, such as a connection reset or a collective timeout.
    in_collective: The main thread was in a collective when it was interrupted or found to hang.
    stale_s: For hangs, the seconds without progress at detection.
    interpreter_runs: For hangs, the main thread was running Python code, so it was not blocked waiting for a peer.
    reused: The process had taken part in an earlier round.
    of_job: The evidence concerns the whole job. The slot only files the fault, and must not be reported as its cause.
    before_restore: The round has a checkpoint to resume from, and the rank had not begun to read it.
    origin: Where an exception or an exit has come from, if that is known.
    device_error: What the fault shows about the rank's GPU. By default, it is derived from `error` and `message`.
    is_wait_timeout: The peer error is the timeout of a library's own collective, and is diagnosed like a hang.
    is_gpu_occupied: The rank lacks GPU memory that other processes hold. By default, it is derived from `message`.
    is_permanent: No outage has caused this RestoreError, so the job does without the checkpoint at once.
    can_read_other_checkpoint: After this RestoreError, whether the rank could read from another one; None if unknown.
    timeout: The timeout that `message` reports, if raising it may prevent the fault.
    masked_signs: What the words have shown that `message` has lost with its secrets.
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
    of_job: bool = False
    before_restore: bool = False
    origin: ErrorOrigin | None = None
    device_error: DeviceError | None = None
    is_wait_timeout: bool = False
    is_gpu_occupied: bool = False
    is_permanent: bool = False
    timeout: ExpiredTimeout | None = None
    can_read_other_checkpoint: bool | None = None
    masked_signs: frozenset[Sign] = frozenset()

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "message", with_worker_signal(without_hints(self.message), self.detail))
        if self.device_error is None:
            msgspec.structs.force_setattr(self, "device_error", device_error_of(self.error, self.message))
        if self.device_error is DeviceError.OUT_OF_MEMORY and not self.is_gpu_occupied:
            msgspec.structs.force_setattr(self, "is_gpu_occupied", is_gpu_occupied(self.message))
        if self.peer_error and not self.is_wait_timeout:
            msgspec.structs.force_setattr(self, "is_wait_timeout", bool(WAIT_TIMEOUT_TEXT.search(self.message)))

    def shows(self, sign: Sign) -> bool:
        return sign in self.masked_signs or SIGNS[sign].search(self.message) is not None

    @property
    def has_failed_device(self) -> bool:
        return self.device_error is DeviceError.FAILED

    @property
    def is_end_of_data(self) -> bool:
        return self.origin in (ErrorOrigin.END_OF_DATA, ErrorOrigin.END_OF_STREAM)

    @property
    def signature(self) -> str:
        """The key that identifies a repeated failure: kind, error, code and place, but not slot, step or message."""
        return ":".join((self.kind.value, self.error, str(self.code), self.place))

"""Injects the faults of a chaos plan that a rank executes itself, in the main thread of the training function."""

import ctypes
import gc
import sys
from typing import Any, NoReturn

from ....protocol.control.chaos import ChaosKind, PlannedFault
from ....protocol.errors import PerdureError
from ....protocol.host.notes import Note
from ...shared.beat_page import BeatPage

EXIT_CODE = 3


class InjectedFault(PerdureError, RuntimeError):
    """Raised in the training function by a fault of kind `exception` in a fault injection plan.

    Do not catch it: it stands in for a real error, to test that the job recovers.

    Example:
        ```toml
        [[fault]]
        kind = "exception"
        rank = 1
        step = 60
        ```
    """


def is_due(fault: PlannedFault, page: BeatPage) -> bool:
    """Whether `fault` may be injected now. A hang waits for the end of a save, whose timeout lasts minutes."""
    if fault.kind not in (ChaosKind.ENDLESS_LOOP, ChaosKind.GIL_HELD):
        return True
    return all(section.name != "checkpointing" for section in page.read().sections)


def inject_fault(fault: PlannedFault, note: Note) -> None:
    """Inject `fault`. Most kinds do not return. `note` receives the level and text of a log line."""
    match fault.kind:
        case ChaosKind.EXCEPTION:
            raise InjectedFault(f"fault {fault.number} of the chaos plan")
        case ChaosKind.EXIT:
            sys.exit(EXIT_CODE)
        case ChaosKind.GIL_HELD:
            _deadlock_with_gil()
        case ChaosKind.WRONG_RESULT:
            note("warning", f"fault injection: {_flip_parameter(fault.draw)}")
        case _:
            _spin()


def _spin() -> NoReturn:
    while True:
        pass


def _deadlock_with_gil() -> None:
    """Deadlock on a mutex while holding the GIL, which a PyDLL call does not release. No signal ends the wait."""
    libc = ctypes.PyDLL(None)
    mutex = ctypes.create_string_buffer(64)  # all zeros: a pthread_mutex_t of the normal kind
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def _flip_parameter(draw: int) -> str:
    """Corrupt one parameter value, and return a description for the log."""
    torch: Any = sys.modules.get("torch")
    # Filter by `type()` first: `isinstance` reads `__class__`, which makes some deprecated objects warn.
    tensors = [each for each in gc.get_objects() if issubclass(type(each), torch.Tensor)] if torch else []
    found = [each for each in tensors if isinstance(each, torch.nn.Parameter) and _local_part(each).numel()]
    if not found:
        return "nothing was corrupted, because this process has no model parameters"
    return f"corrupted value {flip(found[draw % len(found)], draw)} of one of {len(found)} parameters"


def flip(parameter: Any, draw: int) -> int:
    """Flip the highest exponent bit of one element of `parameter`, and return the element's index."""
    torch: Any = sys.modules["torch"]
    flat = _local_part(parameter.data).view(-1)
    number = draw % flat.numel()
    bits = flat[number].view({2: torch.int16, 4: torch.int32, 8: torch.int64}[flat.element_size()])
    bits ^= 1 << (8 * flat.element_size() - 2)
    return number


def _local_part(parameter: Any) -> Any:
    from ...results.signature import local_part  # imports torch

    return local_part(parameter)

"""What a rank does to itself for a chaos plan, in its main thread, in the middle of the training function."""

import ctypes
import gc
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from ...protocol.control.chaos import ChaosKind, PlannedFault
from ...protocol.errors import PerdureError

EXIT_CODE = 3


class InjectedFault(PerdureError, RuntimeError):
    """Raised on purpose."""


def suffer(fault: PlannedFault, note: Callable[[str, str], None]) -> None:
    """Do what the plan says. Most kinds do not return. note: gets level and text of a line for the log"""
    match fault.kind:
        case ChaosKind.EXCEPTION:
            raise InjectedFault(f"fault {fault.number} of the chaos plan")
        case ChaosKind.EXIT:
            sys.exit(EXIT_CODE)
        case ChaosKind.GIL_HELD:
            _hold_interpreter()
        case ChaosKind.WRONG_RESULT:
            note("warning", f"on purpose: {_flip_parameter(fault.draw)}")
        case _:
            _spin()


def _spin() -> NoReturn:
    while True:
        pass


def _hold_interpreter() -> None:
    """Wait for a lock that this thread has itself, which no signal ends. A PyDLL call keeps the interpreter's lock."""
    libc = ctypes.PyDLL(None)
    mutex = ctypes.create_string_buffer(64)  # all zeros: a pthread_mutex_t of the normal kind
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def _flip_parameter(draw: int) -> str:
    """Make one value of the model wrong; which, in words."""
    torch: Any = sys.modules.get("torch")
    # By type first: to ask any object for its class wakes some that warn of their own use.
    tensors = [each for each in gc.get_objects() if issubclass(type(each), torch.Tensor)] if torch else []
    found = [each for each in tensors if isinstance(each, torch.nn.Parameter) and _local_part(each).numel()]
    if not found:
        return "no result is wrong, since this process has no parameter of a model"
    return f"value {flip(found[draw % len(found)], draw)} of one of {len(found)} parameters is wrong"


def flip(parameter: Any, draw: int) -> int:
    """Flip the highest bit of the exponent of one value; which of them."""
    torch: Any = sys.modules["torch"]
    flat = _local_part(parameter.data).view(-1)
    number = draw % flat.numel()
    bits = flat[number].view({2: torch.int16, 4: torch.int32, 8: torch.int64}[flat.element_size()])
    bits ^= 1 << (8 * flat.element_size() - 2)
    return number


def _local_part(parameter: Any) -> Any:
    from ..results.signature import local_part  # which imports torch

    return local_part(parameter)

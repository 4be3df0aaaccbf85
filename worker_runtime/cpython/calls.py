"""Finds the function that a frame is calling. A built-in one, such as `time.sleep`, has no frame that would show it."""

from collections import ChainMap
from functools import lru_cache
from inspect import getattr_static
from types import CodeType, FrameType

from .bytecode import flow_of, instruction_start
from .frames import locals_of

_VARIABLES = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FAST", "LOAD_DEREF")


def callee_of(frame: FrameType) -> object:
    """Return what the frame is calling by a name such as `f` or `module.f`, or else None. Runs none of its code."""
    names = _called_names(frame.f_code, frame.f_lasti)
    if not names:
        return None
    value = ChainMap(locals_of(frame), frame.f_globals, frame.f_builtins).get(names[0])
    for attribute in names[1:]:
        value = getattr_static(value, attribute, None)
    return value


@lru_cache(maxsize=256)
def _called_names(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return the variable and the attributes that name the function of the call at `offset`, if it has such a name."""
    offset = instruction_start(code, max(offset, 0))
    *earlier, call = (node.instruction for start, node in flow_of(code).items() if start <= offset)
    place = call.positions
    if not call.opname.startswith("CALL") or place is None or place.col_offset is None:
        return ()
    attributes: list[str] = []
    for instruction in reversed(earlier):
        # In the source, the function's name begins where the call does, and the arguments begin later.
        own = instruction.positions
        if own is None or (own.lineno, own.col_offset) != (place.lineno, place.col_offset):
            continue
        if instruction.opname == "LOAD_ATTR":
            attributes.insert(0, instruction.argval)
        elif instruction.opname.startswith(_VARIABLES):
            return (instruction.argval, *attributes)
    return ()

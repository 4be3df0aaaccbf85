"""Decides whether the code that follows a call in its step, the *trailing code*, may change the training state.

A stop waits for such code. The answer must also hold for a branch that no step has taken yet, so it comes from the
bytecode. Code is harmless if it assigns only local variables, and if each name in it stands for one of these:

- A function that is known by its identity (`known.py`), or a Python function whose code is harmless itself.
- Passive data, such as a number, a dict or a tensor, which is not called.

Anything else may change the state, including a method of a computed value. That costs a stop one more step.
"""

import dis
import enum
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType, FrameType, FunctionType
from typing import Any

from .known import attribute_of, is_harmless, is_passive
from .loops import Loop, instructions_after

_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_PREFIXES = ("PRECALL", "EXTENDED_ARG")
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT")
_ATTRIBUTES = ("LOAD_ATTR", "LOAD_METHOD")
_VARIABLE_ACCESS = re.compile("STORE_FAST|LOAD_(?:FAST|DEREF|GLOBAL|NAME)")
"""From Python 3.13 on, one instruction may have two of these, as `STORE_FAST_LOAD_FAST` does."""
_OPAQUE = ("STORE_", "DELETE_", "IMPORT_", "LOAD_SUPER", "LOAD_BUILD_CLASS")
_DEPTH = 3
"""How many levels of Python functions are read."""


class Trailing(enum.Enum):
    """The verdict on the trailing code. Ranks with the same code agree on `EMPTY`, but their variables may differ."""

    EMPTY = enum.auto()
    """It uses no variable."""
    HARMLESS = enum.auto()
    MAY_CHANGE_STATE = enum.auto()


class _Use(enum.Enum):
    READ = enum.auto()
    CALL = enum.auto()
    INCREMENT = enum.auto()


@dataclass(slots=True)
class _Reference:
    """A variable and the attributes after it, as in `round.checkpointer.save`."""

    name: str
    attributes: list[str] = field(default_factory=list[str])
    use: _Use = _Use.READ


class _Code:
    """What some instructions of a code object refer to.

    Attributes:
        assigned: The variables that get their value only while the code runs.
        is_opaque: The code does something whose effect does not follow from its references.
    """

    def __init__(self, code: CodeType, offsets: frozenset[int] | None) -> None:
        """offsets: the instructions to read. None means a whole function."""
        self.references: list[_Reference] = []
        self.assigned: set[str] = set()
        self.is_opaque = False
        self._callees: dict[object, _Reference] = {}
        """By position in the source: a call begins at the same column as its callee."""
        self._top: _Reference | None = None
        """The reference that the previous instruction has loaded."""
        self._previous: dis.Instruction | None = None
        if offsets is None:
            self.assigned.update(code.co_varnames, code.co_cellvars)
        for instruction in dis.get_instructions(code):
            if instruction.is_jump_target:
                self._top = None
            if instruction.opname in _PREFIXES or (offsets is not None and instruction.offset not in offsets):
                continue
            if instruction.opname == "YIELD_VALUE" and offsets is not None:  # unknown code runs meanwhile
                self.is_opaque = True
            self._top = self._read(instruction)
            self._previous = instruction
            if self._top is not None:
                self._callees[_start_of(instruction)] = self._top

    def _read(self, instruction: dis.Instruction) -> _Reference | None:
        """Take note of an instruction, and return the reference that it loads, if any."""
        operation = instruction.opname
        if _VARIABLE_ACCESS.match(operation):
            return self._read_variables(instruction)
        if operation in _ATTRIBUTES and self._top is not None:
            self._top.attributes.append(instruction.argval)
            return self._top
        if operation == "LOAD_CONST" and isinstance(instruction.argval, str):  # for `", ".join`
            return self._add("str")
        if isinstance(instruction.argval, CodeType):
            inner = _Code(instruction.argval, None)
            self.references += inner.references
            self.assigned |= inner.assigned
            self.is_opaque |= inner.is_opaque
        elif operation in _CALLS:
            self._read_call(instruction)
        elif operation == "BINARY_OP" and instruction.argrepr.endswith("="):
            self._read_in_place(instruction)
        elif operation in _ATTRIBUTES or operation.startswith(_OPAQUE):
            self.is_opaque = True
        return None

    def _read_variables(self, instruction: dis.Instruction) -> _Reference | None:
        names: Any = instruction.argval
        if isinstance(names, str):
            names = [names]
        loaded = None
        for access, name in zip(_VARIABLE_ACCESS.findall(instruction.opname), names, strict=True):
            if access == "STORE_FAST":
                self.assigned.add(name)
            else:
                loaded = self._add(name)
        return loaded

    def _add(self, name: str) -> _Reference:
        self.references.append(_Reference(name))
        return self.references[-1]

    def _read_call(self, instruction: dis.Instruction) -> None:
        callee = self._callees.pop(_start_of(instruction), None)
        previous = self._previous
        if callee is not None:
            callee.use = _Use.CALL
        elif previous is None or (previous.opname != "GET_ITER" and previous.argrepr != "None"):
            self.is_opaque = True  # it calls neither a comprehension nor `__exit__`

    def _read_in_place(self, instruction: dis.Instruction) -> None:
        """Accept only `counter += 1`, because such an operator changes a tensor or a list in place."""
        previous = self._previous
        follows_integer = previous is not None and previous.opname in _CONSTANTS and type(previous.argval) is int
        if instruction.argrepr == "+=" and follows_integer and self.references:
            self.references[-1].use = _Use.INCREMENT
        else:
            self.is_opaque = True


_code_of = lru_cache(maxsize=256)(_Code)


def judge_trailing_code(frame: FrameType | None, loops: Sequence[tuple[FrameType, Loop]]) -> Trailing:
    """Judge the code from the running call in `frame` to the heads of `loops`, which are around it, innermost first.

    Call this only at a stop. Before Python 3.13, reading a frame's variables keeps their present values alive.
    """
    verdict = Trailing.EMPTY
    for caller, code in _trailing_parts(frame, loops):
        if code.is_opaque:
            return Trailing.MAY_CHANGE_STATE
        if code.references:
            if not _is_harmless_code(code, ChainMap(caller.f_locals, caller.f_globals, caller.f_builtins), _DEPTH):
                return Trailing.MAY_CHANGE_STATE
            verdict = Trailing.HARMLESS
    return verdict


def _trailing_parts(
    frame: FrameType | None, loops: Sequence[tuple[FrameType, Loop]]
) -> Iterator[tuple[FrameType, _Code]]:
    loops = list(loops)
    while frame is not None and loops:
        own = tuple(loop for owner, loop in loops if owner is frame)
        del loops[: len(own)]
        yield frame, _code_of(frame.f_code, instructions_after(frame.f_code, frame.f_lasti, own, returns=bool(loops)))
        frame = frame.f_back


def _is_harmless_code(code: _Code, variables: Mapping[str, object], depth: int) -> bool:
    for reference in code.references:
        if reference.name in code.assigned and (reference.attributes or reference.use is _Use.CALL):
            return False
        value = _value_of(reference, variables)
        if reference.use is _Use.INCREMENT:
            is_accepted = isinstance(value, int | float)
        elif value is None or (reference.use is _Use.READ and is_passive(value)):
            is_accepted = True
        else:
            is_accepted = is_harmless(value) or _is_harmless_function(value, depth)
        if not is_accepted:
            return False
    return True


def _value_of(reference: _Reference, variables: Mapping[str, object]) -> object:
    """Return None for a reference that would raise an error, such as `writer.flush` on a rank without a writer."""
    value = variables.get(reference.name)
    for name in reference.attributes:
        if value is not None:
            value = attribute_of(value, name)
    return value


def _is_harmless_function(function: object, depth: int) -> bool:
    """The arguments need no check, because harmless code has computed them."""
    if not depth or not isinstance(function, FunctionType):
        return False
    code = _code_of(function.__code__, None)
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    if code.is_opaque or not all(map(is_passive, defaults)):
        return False
    own: dict[str, Any] = dict.fromkeys(function.__code__.co_varnames)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            own[name] = cell.cell_contents
    return _is_harmless_code(code, ChainMap(own, function.__globals__, function.__builtins__), depth - 1)


def _start_of(instruction: dis.Instruction) -> object:
    """Return the line and the column, or a unique object if Python has not stored them."""
    positions = instruction.positions
    if positions is None or positions.col_offset is None:
        return object()
    return positions.lineno, positions.col_offset

"""Reads from the user's bytecode how a variable is assigned.

Values cannot show whether a set-up has used the result of an earlier one: `began = time.time()` and
`lr = (lr or 0.1) * world_size` both turn None into a number, and then into another. The code can.

Variables are matched by name in all of the user's functions, so a namesake may make a variable look updated. That costs
a restart. A value is followed through the local variables of a function, and one call deep.
"""

import dis
import enum
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import CodeType
from typing import Any

_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF")
_NAME_STORES = ("STORE_GLOBAL", "STORE_DEREF")
_CONSTANTS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")
_STEP_LENGTH = 6
"""How many instructions before its store the literal of `a.b = a.b + 1` can be."""


class Assignment(enum.Enum):
    FRESH = enum.auto()
    """The new value does not depend on the one that the variable had when the function was called."""
    STEP = enum.auto()
    """The code adds or subtracts a literal 1."""
    UPDATE = enum.auto()
    """The new value is computed from the old one in any other way."""


class UserCode:
    """The code of the user's functions, with that of the functions that they define."""

    def __init__(self, codes: Iterable[CodeType]) -> None:
        self._codes = list(codes)
        for code in self._codes:  # the list grows meanwhile
            self._codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]

    def assignments(self, key: Any, *, is_global: bool) -> set[Assignment]:
        """Return the kinds of assignments to a global or closure variable, or else to an attribute or an entry."""
        functions = list(self._mentioning(key))
        readers = {name for name, instructions in functions if _loads(instructions, key, is_global=is_global)}
        found: set[Assignment] = set()
        for name, instructions in functions:
            flow = _Flow(instructions, key, readers, is_global=is_global)
            if name != "__init__" or flow.receivers != {"self"}:  # a new object has no old value
                found.update(flow.assignments())
        return found

    def is_guarded(self, key: Any) -> bool:
        """Return whether an `if` around an assignment tests another variable that it assigns, as in `if not done:`."""
        for _, instructions in self._mentioning(key):
            for tested, assigned in _branches(instructions):
                if key in assigned and (tested & assigned) - {key}:
                    return True
        return False

    def only_counts(self, name: str) -> bool:
        """Return whether a global is read only to step it, and to test it or compare it with literals."""
        for _, instructions in self._mentioning(name):
            for index, instruction in enumerate(instructions):
                is_load = instruction.opname in (*_NAME_LOADS, "LOAD_ATTR") and instruction.argval == name
                if is_load and not _tests_or_steps(instructions[index + 1 : index + 4], name):
                    return False
        return True

    def _mentioning(self, key: Any) -> Iterator[tuple[str, list[dis.Instruction]]]:
        """Yield the names and the instructions of the functions in which `key` occurs."""
        for code in self._codes:
            if key in code.co_names or key in code.co_freevars or _has_constant(code, key):
                yield code.co_name, [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]


class _Flow:
    """Follows the old value of one variable through one function.

    The right side of an assignment runs before the store, but follows the target in the source. So a store depends on
    each earlier instruction whose position is not before its own.
    """

    def __init__(self, instructions: list[dis.Instruction], key: Any, readers: set[str], *, is_global: bool) -> None:
        """readers: the names of the functions that read the variable, and may return it."""
        self._readers = readers
        self._instructions = instructions
        self._key = key
        self._is_global = is_global
        self._locals: set[str] = set()
        """The local variables that depend on the old value."""
        self.receivers = {
            _operands(instructions[index - 1])[-1]
            for index, instruction in enumerate(instructions)
            if instruction.opname == "STORE_ATTR" and instruction.argval == key
        }
        """The objects whose attribute is assigned. In `self.model = build(args.model)`, `args` is none of them."""

    def assignments(self) -> Iterator[Assignment]:
        latest_read = (-1, -1)
        is_old = True
        branches_end = 0
        for index, instruction in enumerate(self._instructions):
            depends = latest_read >= _position(instruction) > (0, 0)
            if instruction.opcode in dis.hasjrel:
                branches_end = max(branches_end, instruction.argval)
            if depends and instruction.opname.startswith("STORE_FAST"):
                self._locals.update(_operands(instruction))
            is_derived = "LOAD_FAST" in instruction.opname and not self._locals.isdisjoint(_operands(instruction))
            if is_derived or (is_old and self._reads(index)):
                latest_read = max(latest_read, _position(instruction))
            elif depends and self._stores(index):
                yield self._kind_of_update(index)
            elif self._stores(index) and not self._is_augmented(index):
                is_old = is_old and instruction.offset < branches_end
                yield Assignment.FRESH

    def _reads(self, index: int) -> bool:
        instruction = self._instructions[index]
        if not self._names_variable(instruction):
            return instruction.opname in (*_NAME_LOADS, "LOAD_ATTR") and instruction.argval in self._readers
        if self._is_global:
            return instruction.opname in _NAME_LOADS
        if instruction.opname == "LOAD_ATTR":
            receiver = self._instructions[index - 1]
            return receiver.opname == "COPY" or _operands(receiver)[-1] in self.receivers
        return instruction.opname in _CONSTANTS and self._instructions[index + 1].opname != "STORE_SUBSCR"

    def _stores(self, index: int) -> bool:
        instruction = self._instructions[index]
        if self._is_global:
            return instruction.opname in _NAME_STORES and self._names_variable(instruction)
        if instruction.opname == "STORE_SUBSCR":
            key = self._instructions[index - 1]
            return self._is_augmented(index) or (key.opname in _CONSTANTS and self._names_variable(key))
        return instruction.opname == "STORE_ATTR" and self._names_variable(instruction)

    def _is_augmented(self, index: int) -> bool:
        return not self._is_global and self._instructions[index - 1].opname == "SWAP"

    def _names_variable(self, instruction: dis.Instruction) -> bool:
        return type(instruction.argval) is type(self._key) and instruction.argval == self._key

    def _kind_of_update(self, index: int) -> Assignment:
        before = self._instructions[max(index - _STEP_LENGTH, 0) : index]
        operations = [place for place, instruction in enumerate(before) if _is_arithmetic(instruction)]
        if operations and _is_step(before[operations[-1] - 1], before[operations[-1]]):
            return Assignment.STEP
        return Assignment.UPDATE


def _has_constant(code: CodeType, value: Any) -> bool:
    """From Python 3.14 on, a small integer is the argument of its instruction, and may be absent from `co_consts`."""
    if value in (constant for constant in code.co_consts if type(constant) is type(value)):
        return True
    if type(value) is not int or "LOAD_SMALL_INT" not in dis.opmap:
        return False
    return (dis.opmap["LOAD_SMALL_INT"], value) in zip(code.co_code[::2], code.co_code[1::2], strict=True)


def _is_arithmetic(instruction: dis.Instruction) -> bool:
    """From Python 3.14 on, a subscript is a `BINARY_OP` too."""
    return instruction.opname == "BINARY_OP" and instruction.argrepr != "[]"


def _loads(instructions: list[dis.Instruction], key: Any, *, is_global: bool) -> bool:
    """Whether a function reads a global, or else an attribute of `self`."""
    if is_global:
        return any(item.opname in _NAME_LOADS and item.argval == key for item in instructions)
    owners = (owner for owner, item in pairwise(instructions) if item.opname == "LOAD_ATTR" and item.argval == key)
    return any(_operands(owner)[-1] == "self" for owner in owners)


def _branches(instructions: list[dis.Instruction]) -> Iterator[tuple[set[Any], set[Any]]]:
    """For each `if`, yield the names in the line of its test, and the globals and attributes that its body assigns."""
    for index, jump in enumerate(instructions):
        if not jump.opname.startswith("POP_JUMP"):
            continue
        line, _ = _position(instructions[index - 1])
        test = (item for item in instructions[:index] if _position(item)[0] == line)
        body = (item for item in instructions[index:] if item.offset < jump.argval)
        tested = {item.argval for item in test if type(item.argval) is str}
        yield tested, {item.argval for item in body if item.opname in (*_NAME_STORES, "STORE_ATTR")}


def _tests_or_steps(following: list[dis.Instruction], name: str) -> bool:
    """Whether the instructions that follow the load of a global only test it, or step it."""
    if following[0].opname.startswith(("POP_JUMP", "TO_BOOL")):
        return True
    if len(following) < 3 or following[0].opname not in _CONSTANTS:
        return False
    is_stored = following[2].opname in _NAME_STORES and following[2].argval == name
    return following[1].opname == "COMPARE_OP" or (is_stored and _is_step(following[0], following[1]))


def _is_step(operand: dis.Instruction, operation: dis.Instruction) -> bool:
    return operand.opname in _CONSTANTS and operand.argval == 1 and operation.argrepr in ("+", "+=", "-", "-=")


def _operands(instruction: dis.Instruction) -> tuple[Any, ...]:
    """Newer versions of Python merge two instructions for local variables into one."""
    if instruction.opname.count("FAST") == 2:
        return instruction.argval
    return (str(instruction.argval),)


def _position(instruction: dis.Instruction) -> tuple[int, int]:
    positions = instruction.positions or dis.Positions()
    return positions.lineno or 0, positions.col_offset or 0

"""Reads from a trainer's bytecode how it has left a `for` loop, which Python does not report to the iterator.

A `for` statement keeps its iterator on the frame's value stack. `break`, `return` and an exception all drop it, and
CPython then closes a generator at once. They differ in the instruction that the frame is executing at that moment. For
`break` and `return` it is the pop of that very stack slot. For an exception it is the instruction that has raised it.

Only the first counts as a deliberate exit. So if a later Python compiles loops differently, a `break` is not recognized
and the loop reports an error, but an exception is never taken for a `break`.
"""

import dis
import functools
import re
from collections.abc import Iterator
from inspect import CO_GENERATOR, CO_OPTIMIZED, currentframe
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

_ACCESS = re.compile("(LOAD|STORE)_(FAST|NAME|DEREF|CLOSURE|GLOBAL)(?!_AND_CLEAR)")
"""Python 3.13 has instructions that access two variables, such as `STORE_FAST_LOAD_FAST`."""
_RESULTS = frozenset({"BUILD_LIST", "BUILD_SET", "BUILD_MAP"})
_POPS = frozenset({"POP_TOP", "POP_ITER"})
_WITHOUT_EFFECT = (
    *("JUMP", "POP_", "NOP", "NOT_TAKEN", "EXTENDED_ARG", "PRECALL"),
    *("LOAD_", "COMPARE_OP", "IS_OP", "CONTAINS_OP", "TO_BOOL"),
)
_ENDS_BLOCK = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")


class Assignments(NamedTuple):
    """The variables that the body of a `for` statement assigns.

    carried: those whose value at the start of a step may be read, in that step or later.
    temporaries: the others.
    """

    carried: frozenset[str] = frozenset()
    temporaries: frozenset[str] = frozenset()


class ForStatement(NamedTuple):
    """A running `for` statement. The frame is given by its ID, because a reference would keep its tensors alive."""

    frame: int
    code: CodeType
    offset: int


def consumer() -> FrameType | None:
    """Return the frame that has resumed or closed the calling generator, or has asked the calling iterator."""
    frame = currentframe()
    try:
        if frame is None or frame.f_back is None:
            return None
        return frame.f_back.f_back
    finally:
        del frame  # a cycle would keep the trainer's frame alive


def is_for_statement(statement: ForStatement) -> bool:
    """Return whether a result of `running_statements` is a loop, and not a call of `next` or a comprehension."""
    _, code, offset = statement
    if code.co_name == "__next__":
        return False
    if dis.opname[code.co_code[offset]] == "SEND":  # `yield from`
        return True
    if dis.opname[code.co_code[offset]] != "FOR_ITER":
        return False
    # A comprehension begins with its empty result, which no variable holds.
    before = (_flow(code).get(earlier) for earlier in range(offset - 6, offset, 2))
    return not any(node and node.instruction.opname in _RESULTS and not node.instruction.arg for node in before)


def running_statements(frame: FrameType | None) -> list[ForStatement]:
    """Return the `for` statements that wait for an item: that of `frame`, and those beyond wrappers like tqdm."""
    return [ForStatement(id(each), each.f_code, _offset(each)) for each in _consumers(frame)]


def is_breaking(frame: FrameType | None, statements: list[ForStatement]) -> bool:
    """Return whether `frame`, or a frame beyond wrappers, is leaving one of `statements` by `break` or `return`."""
    return _exit_of(frame, statements) is not None


def skips_no_code(frame: FrameType | None, statements: list[ForStatement]) -> bool:
    """Return whether the running `break` or `return` leaves a step of which nothing else would have run.

    This holds if each condition that has chosen the exit would otherwise have gone straight to the next step.
    """
    found = _exit_of(frame, statements)
    if found is None:
        return False
    statement, exit_offset = found
    flow = _flow(statement.code)
    forward = {offset: list(node.successors) for offset, node in flow.items()}
    backward: dict[int, list[int]] = {offset: [] for offset in flow}
    for offset, targets in forward.items():
        for target in targets:
            backward[target].append(offset)
    # The loop's `FOR_ITER` and the exit bound each search, so that it stays within one step.
    in_step = flow.keys() - {statement.offset, exit_offset}
    may_continue = _reached(backward[statement.offset], backward, in_step)
    must_exit = {exit_offset, *_reached(backward[exit_offset], backward, in_step - may_continue)}
    conditions = [offset for offset in may_continue if must_exit.intersection(forward[offset])]
    alternatives = [target for offset in conditions for target in forward[offset]]
    skipped = _reached(alternatives, forward, in_step - must_exit)
    return bool(conditions) and all(_has_no_effect(flow, offset) for offset in skipped)


def _exit_of(frame: FrameType | None, statements: list[ForStatement]) -> tuple[ForStatement, int] | None:
    """Return the statement that is being left deliberately, and the offset of the instruction that does so."""
    for reader in _consumers(frame):
        for statement in statements:
            is_own = statement.frame == id(reader) and statement.code is reader.f_code
            if is_own and _drops_iterator(statement.code, statement.offset, reader.f_lasti):
                return statement, reader.f_lasti
    return None


def _reached(starts: list[int], edges: dict[int, list[int]], allowed: set[int]) -> set[int]:
    reached = set[int]()
    todo = list(starts)
    while todo:
        offset = todo.pop()
        if offset in allowed and offset not in reached:
            reached.add(offset)
            todo += edges[offset]
    return reached


def _has_no_effect(flow: "dict[int, _Node]", offset: int) -> bool:
    """Return whether an instruction only tests or jumps, or ends a `with` block, which a `break` does too."""
    operation = flow[offset].instruction.opname
    if operation != "CALL":
        return operation.startswith(_WITHOUT_EFFECT)
    before = [node.instruction for at, node in flow.items() if at < offset and node.instruction.opname != "PRECALL"]
    return [instruction.argrepr for instruction in before[-3:]] == ["None"] * 3  # the arguments of `__exit__`


def uses_length(statements: list[ForStatement]) -> bool:
    """Return whether the loop's body divides by `len()` of its item, or assigns that length to a variable.

    A list that records calls of `len` would also count those of tqdm, and torch's `tree_map` would not traverse it.
    """
    _, code, start = statements[-1]
    if dis.opname[code.co_code[start]] != "FOR_ITER":
        return False
    flow = _flow(code)
    inside = (each for each, _ in flow.values() if start < each.offset < flow[start].instruction.argval)
    body = [each for each in inside if each.opname not in ("PRECALL", "PUSH_NULL", "EXTENDED_ARG")]
    stores = takewhile(lambda each: each.opname.startswith(("UNPACK", "STORE")), body)
    targets = {name for each in stores for name in each.argrepr.split(", ")}
    return any(
        (function.argval, call.opname) == ("len", "CALL")
        and argument.argrepr in targets
        and (use.opname.startswith("STORE") or use.argrepr in ("/", "/="))
        for function, argument, call, use in zip(body, body[1:], body[2:], body[3:], strict=False)
    )


def assignments_in(statement: ForStatement) -> Assignments:
    """Return the variables of the statement's own frame that its body assigns."""
    return _assignments_in(statement.code, statement.offset)


@functools.lru_cache(maxsize=16)
def _assignments_in(code: CodeType, loop: int) -> Assignments:
    flow = _flow(code)
    if flow[loop].instruction.opname != "FOR_ITER":
        return Assignments()
    accesses = {offset: _first_accesses(node.instruction) for offset, node in flow.items()}
    body = [offset for offset in flow if loop < offset < flow[loop].instruction.argval]
    names = {name for offset in body for name, access in accesses[offset].items() if access == "STORE"}
    if code.co_flags & CO_OPTIMIZED:
        names &= {*code.co_varnames, *code.co_cellvars}
    forward = {offset: list(node.successors) for offset, node in flow.items()}
    carried = set[str]()
    for name in names:
        keep_value = {offset for offset in flow if accesses[offset].get(name) != "STORE"}
        if any(name in accesses[offset] for offset in _reached(body[:1], forward, keep_value)):
            carried.add(name)
    return Assignments(frozenset(carried), frozenset(names - carried))


def _first_accesses(instruction: dis.Instruction) -> dict[str, str]:
    """Return "LOAD" or "STORE" for each variable that the instruction accesses."""
    accesses = [access for access, _ in _ACCESS.findall(instruction.opname)]
    names: Any = instruction.argval
    if len(accesses) < 2:
        names = [names]
    return dict(reversed(list(zip(names, accesses, strict=False))))


def _offset(frame: FrameType) -> int:
    """Return the offset of the frame's instruction. Once Python 3.12 has specialized a loop, `f_lasti` is past it."""
    offset = frame.f_lasti
    while offset > 0 and dis.opname[frame.f_code.co_code[offset]] == "CACHE":
        offset -= 2
    return offset


def _consumers(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        is_wrapper = frame.f_code.co_flags & CO_GENERATOR or frame.f_code.co_name == "__next__"
        frame = frame.f_back if is_wrapper else None


def _drops_iterator(code: CodeType, loop: int, offset: int) -> bool:
    names = dis.opname[code.co_code[loop]], dis.opname[code.co_code[offset]]
    if names[0] != "FOR_ITER" or names[1] not in _POPS:
        return False
    # A debugger's trace function can raise an exception at any pop, such as the `break` of an inner loop.
    depths = _stack_depths(code)
    returns_value = dis.opname[code.co_code[offset - 2]] == "SWAP"  # the value has moved below the iterator
    return loop in depths and depths.get(offset) == depths[loop] + returns_value


class _Node(NamedTuple):
    """An instruction, and the change of the stack's depth on the way to each instruction that can follow it."""

    instruction: dis.Instruction
    successors: dict[int, int]


@functools.lru_cache(maxsize=16)
def _flow(code: CodeType) -> dict[int, _Node]:
    """Return the control flow graph of `code` by offset, without the edges of exceptions."""
    instructions = list(dis.get_instructions(code))
    flow: dict[int, _Node] = {}
    for each, following in zip(instructions, [*instructions[1:], None], strict=True):
        successors: dict[int, int] = {}
        if following is not None and not each.opname.startswith(_ENDS_BLOCK):
            is_start = each.opname == "RETURN_GENERATOR"  # before Python 3.13, stack_effect omits the first sent value
            successors[following.offset] = 1 if is_start else dis.stack_effect(each.opcode, each.arg, jump=False)
        if each.opcode in dis.hasjrel:
            successors[each.argval] = dis.stack_effect(each.opcode, each.arg, jump=True)
        flow[each.offset] = _Node(each, successors)
    return flow


def _stack_depths(code: CodeType) -> dict[int, int]:
    """Return the depth of the value stack before each instruction."""
    flow = _flow(code)
    depths = dict[int, int]()
    handlers: Any = getattr(dis.Bytecode(code), "exception_entries", ())
    todo: list[tuple[int, int]] = [*((each.target, each.depth + each.lasti + 1) for each in handlers), (0, 0)]
    while todo:
        offset, depth = todo.pop()
        if offset not in depths:
            depths[offset] = depth
            todo += [(target, depth + change) for target, change in flow[offset].successors.items()]
    return depths

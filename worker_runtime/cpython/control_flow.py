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
import sys
from collections.abc import Iterable, Iterator
from inspect import CO_GENERATOR, CO_OPTIMIZED, currentframe
from itertools import pairwise, takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

from .bytecode import (
    Edges,
    Node,
    edges_of,
    exception_table,
    flow_of,
    instruction_start,
    opname_at,
    reached,
    reversed_edges,
)

_ACCESS = re.compile("(LOAD|STORE)_(FAST|NAME|DEREF|CLOSURE|GLOBAL)(?!_AND_CLEAR)")
"""Python 3.13 has instructions that access two variables, such as `STORE_FAST_LOAD_FAST`."""
_RESULTS = frozenset({"BUILD_LIST", "BUILD_SET", "BUILD_MAP"})
_POPS = frozenset({"POP_TOP", "POP_ITER"})
_SLOTS_ABOVE_ITERATOR = 1 if sys.version_info >= (3, 15) else 0
"""From Python 3.15 on, a `for` statement also keeps an index on the stack."""
_WITHOUT_EFFECT = (
    *("JUMP", "POP_", "NOP", "NOT_TAKEN", "EXTENDED_ARG"),
    *("LOAD_", "COMPARE_OP", "IS_OP", "CONTAINS_OP", "TO_BOOL"),
)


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
    if opname_at(code, offset) == "SEND":  # `yield from`
        return True
    if opname_at(code, offset) != "FOR_ITER":
        return False
    # A comprehension begins with its empty result, which no variable holds.
    before = (flow_of(code).get(earlier) for earlier in range(offset - 8, offset, 2))
    return not any(node and node.instruction.opname in _RESULTS and not node.instruction.arg for node in before)


def running_statements(frame: FrameType | None) -> list[ForStatement]:
    """Return the `for` statements that wait for an item: that of `frame`, and those beyond wrappers like tqdm."""
    return list(map(statement_of, _consumers(frame)))


def statement_of(frame: FrameType) -> ForStatement:
    """Return the frame's running instruction, which may also be a call."""
    return ForStatement(id(frame), frame.f_code, instruction_start(frame.f_code, frame.f_lasti))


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
    flow = flow_of(statement.code)
    forward = edges_of(statement.code)
    backward = reversed_edges(forward)
    # The loop's `FOR_ITER` and the exit bound each search, so that it stays within one step.
    in_step = flow.keys() - {statement.offset, exit_offset}
    may_continue = reached(backward[statement.offset], backward, in_step)
    must_exit = {exit_offset, *reached(backward[exit_offset], backward, in_step - may_continue)}
    conditions = [offset for offset in may_continue if must_exit.intersection(forward[offset])]
    alternatives = [target for offset in conditions for target in forward[offset]]
    skipped = reached(alternatives, forward, in_step - must_exit)
    return bool(conditions) and all(_has_no_effect(flow, offset) for offset in skipped)


def _exit_of(frame: FrameType | None, statements: list[ForStatement]) -> tuple[ForStatement, int] | None:
    """Return the statement that is being left deliberately, and the offset of the instruction that does so."""
    for reader in _consumers(frame):
        for statement in statements:
            is_own = statement.frame == id(reader) and statement.code is reader.f_code
            if is_own and _drops_iterator(statement.code, statement.offset, reader.f_lasti):
                return statement, reader.f_lasti
    return None


def _has_no_effect(flow: dict[int, Node], offset: int) -> bool:
    """Return whether an instruction only tests or jumps, or ends a `with` block, which a `break` does too."""
    operation = flow[offset].instruction.opname
    if operation != "CALL":
        return operation.startswith(_WITHOUT_EFFECT)
    before = [node.instruction for at, node in flow.items() if at < offset]
    return [instruction.argrepr for instruction in before[-3:]] == ["None"] * 3  # the arguments of `__exit__`


def uses_length(statements: list[ForStatement]) -> bool:
    """Return whether the loop's body divides by `len()` of its item, directly or through a variable.

    A list that records calls of `len` would also count those of tqdm, and torch's `tree_map` would not traverse it.
    """
    _, code, start = statements[-1]
    if opname_at(code, start) != "FOR_ITER":
        return False
    flow = flow_of(code)
    inside = (each for each, _ in flow.values() if start < each.offset < flow[start].instruction.argval)
    body = [each for each in inside if each.opname not in ("PUSH_NULL", "EXTENDED_ARG")]
    stores = takewhile(lambda each: each.opname.startswith(("UNPACK", "STORE")), body)
    targets = {name for each in stores for name in each.argrepr.split(", ")}
    uses = [
        use
        for function, argument, call, use in zip(body, body[1:], body[2:], body[3:], strict=False)
        if (function.argval, call.opname) == ("len", "CALL") and argument.argrepr in targets
    ]
    # From Python 3.13 on, one instruction may store or load two variables.
    variables = {use.argrepr.split(", ")[0] for use in uses if use.opname.startswith("STORE")}
    uses += [use for load, use in pairwise(body) if load.argrepr.split(", ")[-1] in variables]
    return any(use.argrepr in ("/", "/=") for use in uses)


def assignments_in(statement: ForStatement) -> Assignments:
    """Return the variables of the statement's own frame that its body assigns."""
    return _assignments_in(statement.code, statement.offset)


@functools.lru_cache(maxsize=16)
def _assignments_in(code: CodeType, loop: int) -> Assignments:
    flow = flow_of(code)
    if flow[loop].instruction.opname != "FOR_ITER":
        return Assignments()
    body = [offset for offset in flow if loop < offset < flow[loop].instruction.argval]
    return split_assignments(code, body, body[0], edges_of(code))


def temporaries_of(statement: ForStatement) -> frozenset[str]:
    """Return the variables that the body assigns, and whose value no code can read after the end of a step."""
    _, code, loop = statement
    flow = flow_of(code)
    if flow[loop].instruction.opname != "FOR_ITER":
        return frozenset()
    body = [offset for offset in flow if loop < offset < flow[loop].instruction.argval]
    return split_assignments(code, body, loop, edges_of(code)).temporaries.difference(_shared_names(code))


def _shared_names(code: CodeType) -> Iterator[str]:
    """Yield the variables of `code` that the functions which it defines may use."""
    yield from (*code.co_cellvars, *code.co_freevars)
    pending = [code]
    while pending and not code.co_flags & CO_OPTIMIZED:
        inner = [constant for constant in pending.pop().co_consts if isinstance(constant, CodeType)]
        pending += inner
        for function in inner:
            yield from (load.argval for load in dis.get_instructions(function) if load.opname == "LOAD_GLOBAL")


def assigned_attributes(code: CodeType) -> set[str]:
    return {store.argval for store in dis.get_instructions(code) if store.opname == "STORE_ATTR"}


def assigned_outer_variables(code: CodeType) -> set[str]:
    """Return the globals and the variables of closures that a function assigns."""
    return {store.argval for store in dis.get_instructions(code) if store.opname in ("STORE_GLOBAL", "STORE_DEREF")}


def split_assignments(code: CodeType, body: Iterable[int], start: int, edges: Edges) -> Assignments:
    """Return the variables that the instructions `body` assign. start: the first instruction of a step."""
    flow = flow_of(code)
    accesses = {offset: first_accesses(node.instruction) for offset, node in flow.items()}
    names = {name for offset in body for name, access in accesses[offset].items() if access == "STORE"}
    if code.co_flags & CO_OPTIMIZED:
        names &= {*code.co_varnames, *code.co_cellvars}
    carried = set[str]()
    for name in names:
        keep_value = {offset for offset in flow if accesses[offset].get(name) != "STORE"}
        if any(name in accesses[offset] for offset in reached([start], edges, keep_value)):
            carried.add(name)
    return Assignments(frozenset(carried), frozenset(names - carried))


def first_accesses(instruction: dis.Instruction) -> dict[str, str]:
    """Return "LOAD" or "STORE" for each variable that the instruction accesses."""
    accesses = [access for access, _ in _ACCESS.findall(instruction.opname)]
    names: Any = instruction.argval
    if len(accesses) < 2:
        names = [names]
    return dict(reversed(list(zip(names, accesses, strict=False))))


def _consumers(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        is_wrapper = frame.f_code.co_flags & CO_GENERATOR or frame.f_code.co_name == "__next__"
        frame = frame.f_back if is_wrapper else None


def _drops_iterator(code: CodeType, loop: int, offset: int) -> bool:
    if opname_at(code, loop) != "FOR_ITER" or opname_at(code, offset) not in _POPS:
        return False
    # A debugger's trace function can raise an exception at any pop, such as the `break` of an inner loop.
    depths = stack_depths(code)
    if loop not in depths:
        return False
    if opname_at(code, offset - 2) == "SWAP":  # a returned value has changed places with the iterator
        return depths.get(offset) == depths[loop] + 1
    return depths.get(offset) == depths[loop] - _SLOTS_ABOVE_ITERATOR


def stack_depths(code: CodeType) -> dict[int, int]:
    """Return the depth of the value stack before each instruction."""
    flow = flow_of(code)
    depths = dict[int, int]()
    handlers = exception_table(code)
    todo: list[tuple[int, int]] = [*((each.target, each.depth + each.lasti + 1) for each in handlers), (0, 0)]
    while todo:
        offset, depth = todo.pop()
        if offset not in depths:
            depths[offset] = depth
            todo += [(target, depth + change) for target, change in flow[offset].successors.items()]
    return depths

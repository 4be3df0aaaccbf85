"""Finds the loops around an instruction, from the bytecode, because the source may be missing or edited by now.

A backward jump does not identify a loop, because exception handlers are at the end of the code and jump back too. So a
loop is found as the instructions that lie on a cycle through the given one. Without the jumps to its first
instruction, the cycles that remain form the next inner loop.
"""

import dis
import re
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple

from .bytecode import edges_of, exception_table, instruction_start, reached, reversed_edges

_MAY_ACT = re.compile("LOAD_(FAST|DEREF|GLOBAL|NAME)|STORE_(?!FAST)|DELETE_|IMPORT_|YIELD_")
"""Code without these, and without a call, cannot reach any object. One instruction may combine two operations."""
_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")


class Loop(NamedTuple):
    """The instructions of a `for` or `while` statement, as offsets.

    members: all that can lead to another iteration.
    head: those that begin an iteration, before the next item is fetched or the condition is evaluated.
    body: those after the head from which no `break` or `return` can precede the instruction that the loop is around.
    """

    members: frozenset[int]
    head: frozenset[int]
    body: frozenset[int]


@lru_cache(maxsize=256)
def loops_around(code: CodeType, offset: int) -> tuple[Loop, ...]:
    """Return the loops that contain the instruction at `offset`, from the innermost to the outermost."""
    graph = _FlowGraph(code)
    offset = instruction_start(code, offset)
    found: list[tuple[set[int], list[int]]] = []
    allowed = set(graph.normal)
    while members := graph.cycles_through(offset, allowed):
        entry = min(members)
        if found and min(graph.lines_of(members)) == min(graph.lines_of(found[-1][0])):
            found[-1][1].append(entry)  # a `while` has two entries: `continue` jumps to another copy of its condition
        else:
            found.append((members, [entry]))
        allowed = members - {entry}
    return tuple(graph.loop(members, entries, offset) for members, entries in reversed(found))


def has_code_after(frame: FrameType | None, loops: Sequence[tuple[FrameType, Loop]]) -> bool:
    """Return whether a variable is used, or a call is made, between the running call and the heads of `loops`.

    Such code may change the training state. The answer also holds for a branch that no step has taken yet.

    loops: those around the call in `frame`, innermost first. They may be in calling frames.
    """
    loops = list(loops)
    while frame is not None and loops:
        own = tuple(loop for owner, loop in loops if owner is frame)
        del loops[: len(own)]
        if _may_act(frame.f_code, instructions_after(frame.f_code, frame.f_lasti, own, returns=bool(loops))):
            return True
        frame = frame.f_back
    return False


@lru_cache(maxsize=256)
def _may_act(code: CodeType, offsets: frozenset[int]) -> bool:
    follows_none = False
    for each in dis.get_instructions(code):
        if each.offset not in offsets:
            continue
        is_call = each.opname in _CALLS and not follows_none  # the end of a `with` block calls `__exit__` with None
        if is_call or _MAY_ACT.search(each.opname):
            return True
        follows_none = each.argrepr == "None"
    return False


@lru_cache(maxsize=256)
def instructions_after(code: CodeType, offset: int, loops: tuple[Loop, ...], *, returns: bool) -> frozenset[int]:
    """Return the instructions on the way from `offset` to the heads of `loops`, and with `returns` also to the end."""
    edges = edges_of(code)
    starts = edges[instruction_start(code, offset)]
    found = set[int]()
    inner = frozenset[int]()
    for loop in loops:
        staying = reached(loop.head, reversed_edges(edges), loop.members)
        found |= reached(starts, edges, staying - loop.head - inner)
        starts = [target for each in staying for target in edges[each]]
        inner = frozenset(staying)
    return frozenset(found | reached(starts, edges, edges.keys() - inner) if returns else found)


class _FlowGraph:
    """The successors of each instruction. `normal` has those without an exception."""

    def __init__(self, code: CodeType) -> None:
        instructions = list(dis.get_instructions(code))
        self._lines = {each.offset: each.positions and each.positions.lineno for each in instructions}
        self._going_on = [each.offset for each in instructions if "RETURN" in each.opname or "BACKWARD" in each.opname]
        self.normal = edges_of(code)
        self._forward = edges_of(code)
        for handler in exception_table(code):
            for offset in self.normal.keys() & range(handler.start, handler.end):
                self._forward[offset].append(handler.target)
        self._backward = reversed_edges(self._forward)

    def lines_of(self, offsets: Iterable[int]) -> set[int]:
        return {line for each in offsets if (line := self._lines[each])}

    def cycles_through(self, offset: int, allowed: Collection[int]) -> set[int]:
        after = reached(self._forward[offset], self._forward, allowed)
        return reached([offset], self._backward, after)

    def loop(self, members: set[int], entries: list[int], offset: int) -> Loop:
        # Only the lines of the `for` or `while` itself also have instructions before the loop's entry.
        lines = self.lines_of(each for each in self.normal if each < entries[-1]) - self.lines_of([offset])
        statement = {each for each in members if self._lines[each] in lines}
        predecessors = reversed_edges(self.normal)
        outside = reached(self._going_on, predecessors, self.normal) - members  # not the way to a `raise`
        exits = [each for each in members if outside.intersection(self.normal[each])]
        may_leave = reached(exits, predecessors, members - statement - {offset})
        return Loop(frozenset(members), frozenset(statement.union(entries)), frozenset(members - statement - may_leave))

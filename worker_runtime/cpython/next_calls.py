"""Decides whether a resume can continue a `while` loop that takes its batches with `next`.

The step boundary of such a loop is that call. A resume runs to the epoch's first call, and assigns the saved variables
there. That is exact only if variables hold the loop's whole position. Nothing can assign to a frame's value stack,
which holds the iterator of a `for` statement, the manager of a `with` block, and the operands that the call's statement
has evaluated already, such as `total` in `total += train(next(batches))`.

Only known forms are accepted, so unknown bytecode costs checkpoints, and never exactness.
"""

import dis
from numbers import Number
from types import CodeType, FrameType

from .bytecode import edges_of, exception_table, flow_of, reached
from .control_flow import Assignments, ForStatement, first_accesses, split_assignments, stack_depths, statement_of
from .frames import callers, locals_of
from .loops import Loop, loops_around

_CONSTANT = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT", "PUSH_NULL", "EXTENDED_ARG", "NOP")


class NextCall:
    """The call that takes an epoch's first batch.

    Attributes:
        obstacle: Why a resume could not continue at this call, or None if it can.
        assignments: The variables that the loop assigns.
        assigned_before: Those that it assigns between its head and the call.
    """

    def __init__(self, frame: FrameType, epoch_loop: ForStatement) -> None:
        """frame: the one that makes the call."""
        self._epoch_loop = epoch_loop
        self._path = self._path_from(frame)
        self._code = frame.f_code
        self._offset = self._path[0].offset
        self.assignments = Assignments()
        self.assigned_before = frozenset[str]()
        self.obstacle: str | None = None
        loop = self._find_loop()
        if loop is None:
            self.obstacle = "takes its batches neither with a for statement nor with next in a single while statement"
            return
        self._find_assignments(loop)
        if not self._is_in_every_iteration(loop):
            self.obstacle = "does not reach the same call of next in every step"
        elif not self._has_constant_operands(loop, frame):
            self.obstacle = "calls next inside a with block or a larger expression"

    def is_in_same_call(self, frame: FrameType) -> bool:
        """Return False if the epoch has called the loop's function from another place, where no resume would arrive."""
        return self._path_from(frame)[1:] == self._path[1:]

    def _path_from(self, frame: FrameType) -> list[ForStatement]:
        """Return the running instruction of each frame from `frame` out to that of the epoch loop."""
        path: list[ForStatement] = []
        for caller in callers(frame):
            path.append(statement_of(caller))
            if id(caller) == self._epoch_loop.frame:
                break
        return path

    def _find_loop(self) -> Loop | None:
        """Return the `while` statement around the call, if no other loop lies between the call and the epoch loop."""
        flow = flow_of(self._code)
        own, *outer = map(self._loops_within_epoch, self._path)
        if len(own) != 1 or any(outer) or flow[self._offset].instruction.opname != "CALL":
            return None
        for offset in own[0].members:
            instruction = flow[offset].instruction
            if instruction.opname == "FOR_ITER" and offset < self._offset < instruction.argval:
                return None
        return own[0]

    def _loops_within_epoch(self, place: ForStatement) -> list[Loop]:
        loops = loops_around(place.code, place.offset)
        if place.frame != self._epoch_loop.frame:
            return list(loops)
        return [loop for loop in loops if self._epoch_loop.offset not in loop.members]

    def _find_assignments(self, loop: Loop) -> None:
        code = self._code
        # `except StopIteration: break` may be the only way to the code after the loop.
        edges = edges_of(code)
        for handler in exception_table(code):
            for offset in edges.keys() & range(handler.start, handler.end):
                edges[offset].append(handler.target)
        self.assignments = split_assignments(code, loop.members, self._offset, edges)
        before = reached([min(loop.members)], edges_of(code), loop.members - {self._offset})
        self.assigned_before = split_assignments(code, before, self._offset, edges).carried

    def _is_in_every_iteration(self, loop: Loop) -> bool:
        if _is_duplicated(self._code, self._offset):
            return False
        edges = edges_of(self._code)
        others = loop.members - {self._offset}
        return not any(start in reached(edges[start], edges, others) for start in loop.head)

    def _has_constant_operands(self, loop: Loop, frame: FrameType) -> bool:
        """Return whether all that an iteration has put on the value stack is the same in every step."""
        depths = stack_depths(self._code)
        variables = frame.f_globals | locals_of(frame)
        earlier = [node.instruction for offset, node in flow_of(self._code).items() if offset < self._offset]
        is_argument = True
        for instruction in reversed(earlier):
            is_path_of_iterator = is_argument and instruction.opname == "LOAD_ATTR"
            if not is_path_of_iterator and not self._is_constant(instruction, variables):
                return False
            if instruction.argval in ("next", "__next__"):
                is_argument = False
            if depths[instruction.offset] == depths[min(loop.members)]:
                return not is_argument
        return False

    def _is_constant(self, instruction: dis.Instruction, variables: dict[str, object]) -> bool:
        if instruction.opname == "LOAD_ATTR":
            return "NULL|self" in instruction.argrepr  # a method
        names = first_accesses(instruction).keys()
        if not names:
            return instruction.opname in _CONSTANT
        if names & (self.assignments.carried | self.assignments.temporaries):
            return False
        # Another function may assign to a global counter, whereas a restore updates other objects in place.
        return not any(_is_value(variables[name]) for name in names if name in variables)


def _is_value(value: object) -> bool:
    return isinstance(value, Number | str | tuple | None) or hasattr(type(value), "shape")


def _is_duplicated(code: CodeType, offset: int) -> bool:
    """Before Python 3.14, a `while` has one copy of its condition for the first iteration, and one for the others."""
    flow = flow_of(code)
    call = flow[offset].instruction
    others = (node.instruction for node in flow.values() if node.instruction is not call)
    return any(other.opname == call.opname and other.positions == call.positions for other in others)

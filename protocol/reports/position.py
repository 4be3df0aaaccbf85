"""Where a rank is, told when its round hangs and before anything of that is broken up.

There may be thousands of ranks, so each tells little: where its main thread stands in the program, and in which
operations of torch.distributed. The stacks of all its threads follow only from those that the controller names.
"""

from collections.abc import Iterable, Sequence

import msgspec

BEGUN_MOST = 4
"""Operations that a rank tells of, the oldest first."""
ENTERED_MOST = 16
"""Groups of which a rank tells how far it is, those used last."""
RUNS_MOST = 32
"""Progressions that describe the ranks of a group; the ranks of one that needs more are left out."""
NAME_LIMIT = 64
"""Characters of a group's name, of its description, of a function's name."""
PLACE_LIMIT = 300
"""Characters of a place."""
STACKS_LIMIT = 16_384
"""Characters of the stacks of one process; what is longer is cut in the middle, with a mark."""

Run = tuple[int, int, int]
"""Some ranks of a group: the first, the last, and the step from one to the next."""


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operation of torch.distributed that a rank has begun, and that has not ended.

    group: torch's name of the group, the same on all its ranks. Empty where a group is being made: then `number` counts
        those that its ranks have made.
    label: its description, for people; empty if it has none.
    name: `all_reduce`, `recv`.
    number: the how manyth collective of the group it is, from 1; 0 of `send` and `recv`, which are not counted.
    ranks: who takes part; of `send` and `recv` the other one. Empty if unknown.
    """

    group: str
    label: str
    name: str
    number: int
    ranks: tuple[Run, ...] = ()


class Position(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Where a rank is.

    place, function: `file:line` of the main thread's innermost frame that is the user's, and its function; empty if
        the process did not tell.
    trouble: why its stacks could not be printed in the usual way, for people; empty if they were.
    begun: operations that it is in, oldest first.
    entered: the last collective that it has entered in each group, by the name of the group, and how many groups it has
        made, without a name.
    stacks: those of all its threads, if the controller has asked for them.
    """

    place: str = ""
    function: str = ""
    trouble: str = ""
    begun: tuple[Operation, ...] = ()
    entered: tuple[tuple[str, int], ...] = ()
    stacks: str = ""

    def within(self, rank: int, world_size: int) -> "Position":
        """The same without operations whose groups number their ranks in another way than the job: a program may make
        a world of its own, of one node or together with processes that are not the job's.

        rank: whose position it is
        """
        known = tuple(each for each in self.begun if _is_numbered_alike(each, rank, world_size))
        return self if len(known) == len(self.begun) else msgspec.structs.replace(self, begun=known)


def _is_numbered_alike(operation: Operation, rank: int, world_size: int) -> bool:
    runs = operation.ranks
    takes_part = not operation.number or not runs or any(rank in _ranks_of(run) for run in runs)
    return takes_part and all(first >= 0 and last < world_size for first, last, _ in runs)


def runs_of(ranks: Sequence[int]) -> tuple[Run, ...]:
    """Ranks in ascending order as progressions: 0, 8, 16 are (0, 16, 8). Empty if that takes more than RUNS_MOST."""
    runs: list[Run] = []
    for rank in ranks:
        first, last, step = runs[-1] if runs else (rank, rank, 0)
        if runs and (first == last or rank == last + step):
            runs[-1] = first, rank, rank - last
        else:
            runs.append((rank, rank, 1))
    return tuple(runs) if len(runs) <= RUNS_MOST else ()


def ranks_of(runs: Iterable[Run]) -> set[int]:
    return {rank for run in runs for rank in _ranks_of(run)}


def _ranks_of(run: Run) -> range:
    first, last, step = run
    return range(first, last + 1, max(step, 1))

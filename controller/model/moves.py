"""Lists a job's preventive moves, each with the duration of its restart."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from ...protocol.optional.parts import OptionalPart
from ..history.attempt import AttemptHistory, RoundHistory
from .restarts import restart_into
from .types import Move


def list_moves(attempts: Sequence[AttemptHistory]) -> Iterator[Move]:
    for attempt in attempts:
        for round in attempt.rounds:
            move = move_before(attempt, round)
            if move is not None:
                yield move


def move_before(attempt: AttemptHistory, round: RoundHistory) -> Move | None:
    """Return the move that has led to `round`, if any."""
    lines = round.logged("moved")
    if not lines or round.index is None:
        return None
    line = lines[0]
    move = Move(
        at=line.at,
        attempt=attempt.header.attempt,
        round=round.index,
        nodes=tuple(line.fields["nodes"]),
        reason=line.fields["reason"],
        step=line.fields.get("step"),
    )
    restart = restart_into(attempt, round)
    pings = attempt.pings(round)
    if move.step is None or restart is None or not pings:
        return move
    resumed_step = pings[0].first_step - 1  # a framework may have loaded a checkpoint of its own
    if round.resume is not None:
        resumed_step = max(resumed_step, round.resume.step)
    return replace(move, cost_s=restart.total_s, lost_steps=max(move.step - resumed_step, 0))


def count_rounds(attempt: AttemptHistory) -> int:
    """Return the rounds that count against `max_iterations`."""
    if attempt.latest.index is None:
        return 0
    free_rounds = sum(move.step is not None for move in list_moves([attempt]))
    for round in attempt.rounds:
        free_rounds += any(line.fields["is_free_restart"] for line in round.logged("ports_back"))
    for round in attempt.rounds[:-1]:
        free_rounds += any(line.fields.get("is_free_restart") for line in round.logged("first_vote"))
        free_rounds += any(line.fields.get("part") == OptionalPart.WARM_UP for line in round.logged("switched_off"))
    return attempt.latest.index + 1 - free_rounds

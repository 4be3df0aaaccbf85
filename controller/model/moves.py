"""Lists a job's preventive moves, each with the training time that it has cost."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import ProgressSample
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
    previous = next((each for each in attempt.rounds if each.index == round.index - 1), attempt.forming)
    return _with_cost(move, attempt.pings(previous), attempt.pings(round), round)


def count_rounds(attempt: AttemptHistory) -> int:
    """Return the rounds that count against `max_iterations`."""
    if attempt.latest.index is None:
        return 0
    free_rounds = sum(move.step is not None for move in list_moves([attempt]))
    return attempt.latest.index + 1 - free_rounds


def _with_cost(
    move: Move, before: Sequence[ProgressSample], after: Sequence[ProgressSample], round: RoundHistory
) -> Move:
    """Add the time between the pings before and after the move, without that of the new steps in between."""
    if move.step is None or not before or not after:
        return move
    last = before[-1]
    first = after[0]
    trained_s = last.at - last.first_at - last.checkpoint_s - last.stalled_s
    step_s = max(trained_s, 0.0) / max(last.step - last.first_step, 1)
    cost_s = first.first_at - last.at - (first.first_step - last.step) * step_s
    resumed_step = first.first_step - 1  # a framework may have loaded a checkpoint of its own
    if round.resume is not None:
        resumed_step = max(resumed_step, round.resume.step)
    return replace(move, cost_s=max(cost_s, 0.0), lost_steps=max(move.step - resumed_step, 0))

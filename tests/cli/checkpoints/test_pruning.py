"""FaultReport the newest checkpoints of a job with several resilient functions and several attempts."""

from pathlib import Path

from perdure.checkpoint_io.storage.commits.found import FoundKind, FoundSave
from perdure.cli.checkpoints.listing import Row
from perdure.cli.checkpoints.pruning import newest
from perdure.protocol.checkpoints import SaveId, Tier


def row(step: int, attempt_id: int, function: int) -> Row:
    path, save = Path(f"iter_{step:07}"), SaveId(step, attempt_id, function)
    found = FoundSave(kind=FoundKind.COMMITTED, path=path, save=save, step=step, function=function, complete=True)
    about = {"nbytes": 1, "complete": True, "damaged": False, "why": "", "world_size": 1, "age": 0.0}
    return Row(step=step, save=save, tier=Tier.DURABLE, kind=found.kind, found=(found,), directories=(path,), **about)  # pyright: ignore[reportArgumentType]


def test_a_second_function_is_not_mistaken_for_a_rollback() -> None:
    """Each function counts its own steps."""
    first = [row(step, 1, 0) for step in (20, 500, 1000)]
    second = [row(10, 1, 1), row(30, 2, 1)]
    assert newest([*first, *second], 1) == {1000, 30}

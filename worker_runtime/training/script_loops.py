"""`perdure.steps` and `perdure.epochs`: the loops of the running round, for scripts that have no `Round` at hand."""

import os
from collections.abc import Iterable
from typing import Any

from ...protocol.frameworks import LOOP, RUNNER
from ..rank.entry import unsupervised_round
from ..rank.link.supervision import NotSupervised
from ..rank.process_hooks import current_round, set_current_round
from ..rank.round import Round, open_loop, scope_of
from ..rank.steps import EPOCHS, STEPS, Steps
from .job_requests import refuse_script


def steps(
    total: int | None = None,
    *,
    epochs: int | None = None,
    accumulate: int | None = None,
    keep_global_batch: bool | None = None,
    loader: Iterable[Any] | None = None,
    **state: Any,
) -> Steps[Any]:
    """Return the training loop, which restores, reports progress, saves, stops and writes the last checkpoint.

    The script needs no decorator. `perdure run` finds this call in its source, and after a fault runs the script again
    from the top, in a new process. Without `perdure run`, the loop trains, and warns that it saves nothing. In a
    resilient function, this is `Round.steps`, which describes the arguments.

    Args:
        total: The number of the last step. The first is 1. None means no limit.
        epochs: The number of passes over `loader`. None means no limit.
        accumulate: Yield a list of this many batches in each step.
        keep_global_batch: Whether that number changes in a world of another size.
        loader: A DataLoader or any other iterable. Without one, each batch is None.
        **state: Everything that training changes. `best=best` passes the variable `best` itself.

    Returns:
        An iterable of `(step, batch)`.

    Raises:
        TypeError: If an argument is invalid.
        NotSupervised: If the process is part of a job, but `perdure run` cannot restart it.

    Example:
        ```python
        for step, batch in perdure.steps(10_000, model=model, optimizer=optimizer, loader=loader):
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.step()
        ```
    """
    options = {"total": total, "epochs": epochs, "accumulate": accumulate, "keep_global_batch": keep_global_batch}
    return open_loop(_round("perdure.steps"), STEPS, "perdure.steps", state, loader=loader, **options)


def epochs(epochs: int | range | None = None, *, loader: Iterable[Any], **state: Any) -> Steps[Any]:
    """Return the training loop for a script that has an epoch loop around a batch loop.

    Like `steps`, it needs no decorator. In a resilient function, this is `Round.epochs`, which has the details.

    Args:
        epochs: The number of epochs, or the range of their numbers. None means no limit.
        loader: What the batch loop iterates over.
        **state: Everything that training changes. `best=best` passes the variable `best` itself.

    Returns:
        An iterable of `(epoch, loader)`. The batch loop must iterate over that loader.

    Raises:
        TypeError: If an argument is invalid.
        NotSupervised: If the process is part of a job, but `perdure run` cannot restart it.

    Example:
        ```python
        for epoch, loader in perdure.epochs(90, loader=loader, model=model, optimizer=optimizer, best=best):
            train_one_epoch(loader, model, optimizer)
            best = max(best, validate(model))
        ```
    """
    return open_loop(_round("perdure.epochs"), EPOCHS, "perdure.epochs", state, loader=loader, epochs=epochs)


class NotARank(NotSupervised):
    """A loop has begun in a job's process whose script perdure does not run, such as a child of a rank."""

    @classmethod
    def message_in(cls, error: Exception) -> str | None:
        """Return the message if `error` is of this class, or quotes the traceback of one, as `mp.spawn` does."""
        if isinstance(error, cls):
            return str(error)
        quoted = str(error).partition(f"{cls.__module__}.{cls.__qualname__}: ")[2]
        return quoted.partition("\n")[0] or None


class _Unsupervised:
    round: Round | None = None
    """The round of the latest loop outside of a job and of a resilient function."""


def _round(name: str) -> Round:
    """Return the running round, or outside of a job a new one that saves nothing."""
    round = current_round()
    if round is not None and round is not _Unsupervised.round:
        return round
    if "PERDURE_RANK_FD" not in os.environ:
        return _begin_unsupervised_round(name)
    text = (
        f"{name} cannot save or restart this process, because perdure does not run its script. Make the script itself "
        f"the command of `perdure run --nproc N --framework {LOOP}`, without --plain, and let it start no ranks of its "
        f"own, as mp.spawn does. In a shell script, write `exec python -m {RUNNER} {LOOP} SCRIPT`"
    )
    refuse_script(text)
    raise NotARank(text)


def _begin_unsupervised_round(name: str) -> Round:
    """The round stays the current one after its loop, so that the script can use `current_round` as in a job."""
    round = unsupervised_round()
    if _Unsupervised.round is None and round.rank == 0:
        round.log(
            f"nothing is saved or restored, because {name} runs without `perdure run`. For checkpoints, start the "
            f"script with `perdure run --nproc {round.local_world_size} --save DIRECTORY --save-interval STEPS SCRIPT`",
            "warning",
        )
    scope = scope_of(round)
    scope.after_loop = scope.close  # the scope would keep the model alive
    _Unsupervised.round = round
    set_current_round(round)
    return round

"""The public interface of `Round.steps`, and what the runtime provides to its implementation.

The loop builds on `Round` as the adapters of frameworks do, and needs torch. So it is in `training/loop/`, and the
runtime loads it by name at its first use.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Protocol

STEPS = "perdure.worker_runtime.training.loop.steps:TrainingLoop"
EPOCHS = "perdure.worker_runtime.training.loop.epochs:EpochLoop"


class Steps[Batch](Protocol):
    """The training loop that `steps` and `epochs` return. Iterate over it once, with a `for` statement.

    Example:
        ```python
        loop = perdure.steps(epochs=90, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
        for step, batch in loop:
            train_step(batch)
            if loop.ends_epoch:
                scheduler.step()
        ```
    """

    def __iter__(self) -> Iterator[tuple[int, Batch]]: ...

    @property
    def step(self) -> int:
        """The running step. Before the loop, the step that it resumes after, or 0. After the loop, its last step."""
        ...

    @property
    def epoch(self) -> int:
        """The epoch of the running step. The first is 0."""
        ...

    @property
    def batch_index(self) -> int:
        """The index in its epoch of the running step's first batch. The first is 0."""
        ...

    @property
    def starts_epoch(self) -> bool:
        """Whether the running step has the first batch of its epoch."""
        ...

    @property
    def ends_epoch(self) -> bool:
        """Whether the running step has the last batch of its epoch. A loader without a length loads one batch ahead."""
        ...

    def evaluating(self) -> AbstractContextManager[None]:
        """Declare an evaluation, on one rank or on all, that may take longer than `soft_timeout`.

        The block has the timeout `eval` of `rank_section_timeouts`, or else `setup`. The timeout starts again with each
        batch of a DataLoader.

        Returns:
            A context manager.

        Example:
            ```python
            with loop.evaluating():
                evaluate(model)
            ```
        """
        ...

    def request_save(self) -> None:
        """Save a checkpoint at the end of the running step, whether or not one is due. Call this on all ranks.

        Example:
            ```python
            if loop.ends_epoch:
                loop.request_save()
            ```
        """
        ...

    def finish(self) -> None:
        """End the training with the present state, as `break` does. Call this on all ranks.

        This is for a loop that was left in another way: by an exception that the function catches, or through an
        iterator that is kept in a variable. It does nothing if the loop has ended.

        Example:
            ```python
            try:
                for step, batch in loop:
                    train_step(batch)
            except EarlyStop:
                loop.finish()
            ```
        """
        ...

    def continue_after_break(self) -> None:
        """Train on from a checkpoint at which an earlier launch left the loop. Call this before the loop.

        Example:
            ```python
            if options.train_longer:
                loop.continue_after_break()
            ```
        """
        ...


class FunctionScope(ExitStack):
    """Encloses one call of the training function, and is closed when the function exits.

    Attributes:
        kept: Values that last for all rounds of the function in this process.
        is_elastic, longest_setup_s, other_options, compares_rates: See `Directive`.
        has_searched: Whether a framework's search has run in this round, from which a learning rate may derive.
        has_loop: Whether a loop has begun in this round.
        is_leaving: Returns whether the trainer has learned of a stop, from `must_save` or in a signal handler.
        is_in_step: Returns whether the body of the loop is running.
        keep_random: Implements `Round.keep_initial_random`.
        on_loop, on_early_ping: Report that the set-up has ended, or may have. They raise if it has wrong values.
        after_loop: Called when the loop has ended.
        host_store: On rank 0, keeps the round's store up until the round ends.
    """

    def __init__(self, is_leaving: Callable[[], bool]) -> None:
        super().__init__()
        self.kept: dict[str, Any] = {}
        self.is_elastic = False
        self.longest_setup_s = 0.0
        self.other_options: tuple[str, ...] = ()
        self.compares_rates = False
        self.has_searched = False
        self.has_loop = False
        self.is_in_step: Callable[[], bool] = lambda: False
        self.keep_random: Callable[[], None] = lambda: None
        self.on_loop: Callable[[], None] = lambda: None
        self.after_loop: Callable[[], None] = lambda: None
        self.on_early_ping: Callable[[], None] = lambda: None
        self.host_store: Callable[[], None] = lambda: None
        self.is_leaving = is_leaving

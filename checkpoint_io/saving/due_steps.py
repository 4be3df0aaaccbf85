"""Which steps of one round are saved, where no fixed interval says so: rank 0 decides, and all ranks do the same.

At each *due step* rank 0 writes down in the round's store which one is the next. The others ask for that in a thread
when they reach the due step themselves, and need it at the step after it: in synchronous training it has long been
there by then. The first due step of a round is the same on all ranks without a word. A step is due as soon as one is
asked for that is not before it, so a trainer may ask every few steps, if all its ranks ask for the same.

Ranks also count in the store how many have settled their part of a save: so rank 0 knows when all of it is durable.

The thread, its connection and its end are as in `state/agreement.py`, which says why.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from threading import Event, Thread
from time import monotonic
from typing import Any

import msgspec

from ...protocol.checkpoints import SaveId
from ..state.round_context import RoundContext
from ..state.store_threads import FIRST_PAUSE_S, LONGEST_PAUSE_S, StoreThreads
from .cadence import Cadence, DueStep
from .interval import FIRST_STEPS

_PREFIX = "perdure/due"
HANG_UP_S = 0.1
"""At the end of a round nothing that is asked matters any more, and after a fault all ranks wait for this."""


@dataclass(slots=True)
class _Answer:
    """What comes after the due step `after`."""

    after: int
    due: DueStep | None = None
    known: Event = field(default_factory=Event)


Task = Callable[[Any], bool]
"""Something to ask of the store, or to tell it; whether that is done."""


class DueSteps:
    """`settled` is for any thread, the other methods for the training thread."""

    def __init__(self, context: RoundContext, cadence: Cadence, *, patience_s: float, save_s: float) -> None:
        """patience_s: how long rank 0 may be behind. Shorter than what makes it a hang: it may be waiting itself, for
            this rank.
        save_s: how long a save may take on other ranks, after that on rank 0.
        """
        self._context = context
        self._cadence = cadence
        self._patience_s, self._save_s = patience_s, save_s
        self._began: float | None = None
        self._reached = DueStep(-1, saved=False)
        """The last due step."""
        self._next: DueStep | None = None
        """None: it is asked for."""
        self._answer = _Answer(-1)
        self._tasks: SimpleQueue[Task | None] = SimpleQueue()
        self._threads = StoreThreads()

    def due(self, step: int) -> bool:
        """Whether `step` is to be saved. RuntimeError: rank 0 has not come to the last due step."""
        now = monotonic()
        if self._began is None:
            self._began = now
            self._cadence.begin(step, now)
            self._next = DueStep(step + FIRST_STEPS - 1)
            if self._context.world_size > 1:
                self._threads.start(Thread(target=self._run, name="perdure-due-steps", daemon=True))
        elif step > self._reached.step:
            self._cadence.passed(now)
        if step <= self._reached.step:  # asked again
            return self.is_saved(step)
        due = self._next = self._next or self._heard(step)
        if step < due.step:
            return False
        self._reached = DueStep(step, due.saved)
        if self._context.rank == 0:
            self._next = self._decide(now - self._began)
            self._give(partial(self._tell, step, self._next))
        else:
            self._next, self._answer = None, _Answer(step)
            self._give(partial(self._ask, self._answer))
        return due.saved

    def is_saved(self, step: int) -> bool:
        """Whether `step` is the last due step, and one to save."""
        return self._reached.saved and self._reached.step == step

    def settled(self, save: SaveId, *, written: bool) -> None:
        """This rank's part of a save is durable, or will never be."""
        if self._context.rank > 0 or self._context.world_size == 1:
            self._cadence.settled(save, monotonic(), written=written)
        self._give(partial(self._count, save, written))

    def end(self) -> bool:
        """No thread of this round's asks the store after this; False if one is stuck in its client."""
        self._threads.over.set()
        self._tasks.put(None)
        return self._threads.end(HANG_UP_S)

    def _give(self, task: Task) -> None:
        """Have the thread do it; there is none where there are no other ranks."""
        if self._context.world_size > 1:
            self._tasks.put(task)

    def _decide(self, ran_s: float) -> DueStep:
        context = self._context
        rate = msgspec.structs.replace(context.faults, worked_s=context.faults.worked_s + ran_s)
        return self._cadence.after(self._reached, monotonic(), rate, context.world_size)

    def _heard(self, step: int) -> DueStep:
        """What rank 0 has decided at the last due step."""
        answer, limit_s = self._answer, self._patience_s
        if not answer.known.is_set():
            with self._context.pause(limit_s):
                answer.known.wait(limit_s)
        if answer.due is None:
            raise RuntimeError(
                f"round.checkpointer.due({step}): rank 0 did not announce within {limit_s:g} s which step to save "
                f"after step {answer.after}; if save_interval is auto or continuous, all ranks must call due for the "
                "same steps"
            )
        if self._reached.saved and answer.due.saved:
            self._cadence.steps = answer.due.step - self._reached.step
        return answer.due

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        store = None if self._context.store is None else self._threads.connect(self._context.store)
        open_tasks: list[Task] = []
        pause = FIRST_PAUSE_S
        # The store ends with rank 0, and so does the round: nobody connects a second time, which may take seconds.
        with suppress(RuntimeError):
            while store is not None and not self._threads.over.is_set():
                try:
                    task = self._tasks.get(timeout=pause if open_tasks else None)
                    open_tasks += [] if task is None else [task]
                    pause = FIRST_PAUSE_S
                except Empty:
                    pause = min(pause * 1.5, LONGEST_PAUSE_S)
                open_tasks = [task for task in open_tasks if not self._threads.over.is_set() and not task(store)]

    def _key(self, step: int) -> str:
        return f"{_PREFIX}/{self._context.epoch:x}-{self._context.round}-{step}"

    def _tell(self, step: int, due: DueStep, store: Any) -> bool:
        store.set(self._key(step), f"{due.step} {int(due.saved)}")
        return True

    def _ask(self, answer: _Answer, store: Any) -> bool:
        key = self._key(answer.after)
        if not store.check([key]):
            return False
        step, saved = store.get(key).split()
        answer.due = DueStep(int(step), saved == b"1")
        answer.known.set()
        return True

    def _count(self, save: SaveId, written: bool, store: Any) -> bool:
        """Count this rank among those whose part is settled. Rank 0 waits for the others, in another task."""
        store.add(f"{self._key(save.step)}/settled", 1)
        if self._context.rank == 0:
            self._tasks.put(partial(self._await_all, save, written, monotonic() + self._save_s))
        return True

    def _await_all(self, save: SaveId, written: bool, until: float, store: Any) -> bool:
        count = int(store.add(f"{self._key(save.step)}/settled", 0))
        if count < self._context.world_size and monotonic() < until:
            return False
        self._cadence.settled(save, monotonic(), written=written)
        return True

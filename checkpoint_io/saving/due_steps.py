"""Makes all ranks save the same steps when there is no fixed interval. Rank 0 decides.

At each *due step*, rank 0 writes the next due step to the round's store. The other ranks request it in a background
thread when they reach the due step, and need it one step later; in synchronous training it has arrived by then. The
first due step of a round is fixed, so it needs no communication. Any step at or after the due step counts as due, so a
trainer may call `due` only every few steps, provided that all ranks call it for the same steps.

Each rank also increments a counter in the store when its shard is done, so rank 0 knows when a checkpoint is durable.
While the local tier is tight, the ranks poll from the step before its next checkpoint until that has room.
`state/store_threads.py` explains how the thread connects and ends.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from threading import Event, Thread
from time import monotonic
from typing import Any

from torch.distributed import DistNetworkError  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.checkpoints import SaveId
from ..state.round_context import RoundContext
from ..state.signed_store import ForgedValue
from ..state.store_threads import FIRST_PAUSE_S, LONGEST_PAUSE_S, StoreThreads
from .cadence import Cadence, DueStep, LocalCadence

_PREFIX = "perdure/due"
HANG_UP_S = 0.1
"""How long the end of a round waits for the thread. Short, because its requests are obsolete and a restart waits."""
DEBUGGER_POLL_S = 0.25
REPLY_S = 3.0
"""How long the store may take to answer a rank whose wait for rank 0 has timed out, before it counts as unreachable."""
_FAILED = 1 << 32
"""A failed shard adds this to its checkpoint's counter, besides 1."""
LOSS_STEPS = 2
"""The steps after which the loss that follows a checkpoint is known, even if the GPU is a step behind."""
NEVER = DueStep(1 << 63, saved=False)
"""The announcement that ends a tier's checkpoints for the rest of the round."""


@dataclass(slots=True)
class _Answer:
    """Rank 0's announcement of the next step at which the ranks save or poll, following step `after`."""

    after: int
    due: DueStep | None = None
    known: Event = field(default_factory=Event)


Revise = Callable[[int, DueStep, Sequence[int]], DueStep]
"""Receives the present step, the cadence's choice of the next due step, and the steps of the controller's spills."""
Task = Callable[[Any], bool]
"""A store operation. Returns False if it must be tried again."""


class DueSteps:
    """Makes all ranks save the same steps in a round. `settled` is thread-safe; the rest is for the training thread."""

    def __init__(
        self,
        context: RoundContext,
        cadence: Cadence,
        *,
        patience_s: float,
        save_s: float,
        on_failing_tier: Revise = lambda step, due, spills: due,
        save_interval: Callable[[], int | str | None] = lambda: None,
    ) -> None:
        """patience_s: how long to wait for rank 0. Shorter than the hang timeout, as rank 0 may be waiting for us.
        save_s: how long rank 0 waits for the other ranks' shards after its own is done.
        on_failing_tier: chooses another due step while the local tier fails.
        save_interval: returns that setting, whose checkpoints pass through the local tier.
        """
        self._save_interval = save_interval
        self._planned_step: int | None = None
        """The step of a checkpoint on a tight tier that the cadence has chosen, until it is announced."""
        self._waits_until = inf
        """When that checkpoint is written although the tier has no room."""
        self._on_failing_tier = on_failing_tier
        self._context = context
        self._cadence = cadence
        cadence.can_stand_by = False  # this round may have another loop
        self._patience_s = patience_s
        self._save_s = save_s
        self._has_begun = False
        self._reached = DueStep(-1, saved=False)
        """The last due step."""
        self._next: DueStep | None = None
        """The next due step; None while rank 0's announcement is awaited."""
        self._answer = _Answer(-1)
        self.has_ended = False
        """Whether no further step is due in this round. All ranks learn that in the same call of `due`."""
        self._tasks: SimpleQueue[Task | None] = SimpleQueue()
        self._threads = StoreThreads()
        self._announced: deque[int] = deque()
        """The steps whose announcements are in the store."""

    def due(self, step: int) -> bool:
        """Return whether to save `step`.

        Raises:
            DistNetworkError: If the round's store is unreachable. This rank is then a victim.
            RuntimeError: If rank 0 does not reach the last due step in time.
        """
        if not self._has_begun:
            self._has_begun = True
            self._cadence.begin(step)
            self._next = DueStep(step + self._cadence.first_steps - 1)
            if self._cadence.can_stand_by:  # the first round finds out early whether the tier works
                self._next = DueStep(step, saved=self._context.round == 0)
            if self._context.world_size > 1:
                self._threads.start(Thread(target=self._run, name="perdure-due-steps", daemon=True))
        if step <= self._reached.step:  # a repeated call
            return self.is_saved(step)
        due = self._next = self._next or self._await_announcement(step)
        self.has_ended = due == NEVER
        if step < due.step:
            return False
        self._reached = DueStep(step, due.saved)
        if self._context.rank == 0:
            self._next = self._decide()
            self._submit(partial(self._announce, step, self._next))
        else:
            self._next, self._answer = None, _Answer(step)
            self._submit(partial(self._poll_announcement, self._answer))
        return due.saved

    @property
    def interval(self) -> int | None:
        """The steps between checkpoints; None if the trainer never asks for due steps, or if there are no more."""
        if not self._has_begun or self.has_ended:
            return None
        steps = self._cadence.steps
        if self._next is not None and self._next != NEVER:
            steps = self._cadence.interval_before(self._next)
        if self._room_after is not None:  # the wait for a loss and a deletion takes that long
            return max(steps, LOSS_STEPS + 1)
        return steps

    @property
    def _room_after(self) -> int | None:
        """See `LocalTierCondition`. None for the durable tier."""
        if isinstance(self._cadence, LocalCadence):
            return self._context.orders.spills().room_after
        return None

    def is_saved(self, step: int) -> bool:
        """Whether `step` is the last step that was found due for a checkpoint, and is to be saved."""
        return self._reached.saved and self._reached.step == step

    def settled(self, save: SaveId, *, written: bool) -> None:
        """Record that this rank's shard is durable or has failed."""
        # Rank 0 must time the slowest shard, so `_await_all` updates its cadence.
        if self._context.rank > 0 or self._context.world_size == 1:
            self._cadence.settled(save, monotonic(), written=written)
        self._submit(partial(self._count, save, written))

    def end(self) -> bool:
        """Stop the thread that uses the round's store. Return False if it is stuck in the store's client."""
        self._threads.over.set()
        self._tasks.put(None)
        return self._threads.end(HANG_UP_S)

    def _submit(self, task: Task) -> None:
        """Queue a task for the store thread. A world of one rank has no such thread."""
        if self._context.world_size > 1:
            self._tasks.put(task)

    def _decide(self) -> DueStep:
        context = self._context
        spills = context.orders.spills()
        if spills.is_local_off and isinstance(self._cadence, LocalCadence):
            return NEVER
        self._cadence.replication_s = spills.replication_s
        if self._planned_step is None:
            due = self._cadence.after(self._reached, monotonic(), context.world_size)
        else:
            due = DueStep(max(self._planned_step, self._reached.step + 1))
        self._planned_step = None
        if self._reached.saved:
            self._waits_until = inf
        step = self._reached.step
        room_after = self._room_after
        if spills.is_local_failing:
            is_trying = self._reached.saved or not self._cadence.has_written_nothing_after(step)
            if room_after is not None and is_trying:  # if this write succeeds, the next one must wait for room
                return DueStep(step + 1, saved=False)
            return self._on_failing_tier(step, due, spills.steps)
        if due.saved and room_after is not None:
            return self._await_room(due, room_after)
        return due

    def _await_room(self, due: DueStep, room_after: int) -> DueStep:
        """Return `due` if it is the next step and has room on a tight tier, and otherwise the step to use instead."""
        step = self._reached.step
        every = self._save_interval()
        is_saving = self._reached.saved
        if isinstance(every, int):
            # A periodic checkpoint cannot wait for room, so it takes the place of one that would just precede it.
            distance = -due.step % every
            if distance < self._cadence.least_steps + LOSS_STEPS:
                return DueStep(due.step + distance)
            is_saving = is_saving or step % every == 0
        if due.step == step + 1 and not is_saving:
            self._waits_until = min(self._waits_until, monotonic() + self._save_s)
            if self._cadence.has_written_nothing_after(room_after) or monotonic() >= self._waits_until:
                return due
        self._planned_step = due.step
        return DueStep(max(due.step - 1, step + 1), saved=False)

    def _await_announcement(self, step: int) -> DueStep:
        answer = self._answer
        limit_s = self._patience_s
        if not answer.known.is_set():
            with self._context.pause(limit_s):
                self._wait_for_rank_zero(answer.known)
        if answer.due is None and not self._is_store_reachable():
            raise DistNetworkError(
                f"at step {step}, this rank has lost the connection to the round's store on rank 0's node: "
                f"no answer within {limit_s + REPLY_S:g} s"
            )
        if answer.due is None:
            raise RuntimeError(
                f"at step {step}, rank 0 did not announce within {limit_s:g} s which step to save after step "
                f"{answer.after}; with an automatic {self._cadence.setting}, all ranks must ask at the same steps "
                "whether a checkpoint is due"
            )
        # Follow rank 0's interval, because this process may be rank 0 in the next round.
        if self._reached.saved and answer.due.saved:
            self._cadence.steps = answer.due.step - self._reached.step
        return answer.due

    def _wait_for_rank_zero(self, known: Event) -> None:
        """Wait until `known` is set or the patience is used up. Time in a debugger or a stall does not count."""
        left_s = self._patience_s
        while left_s > 0 and not known.wait(min(left_s, DEBUGGER_POLL_S)):
            if not self._context.control.is_debugged():
                left_s -= DEBUGGER_POLL_S

    def _is_store_reachable(self) -> bool:
        replied = Event()
        self._submit(partial(self._ping, replied))
        with self._context.pause(REPLY_S):
            return replied.wait(REPLY_S)

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        store = None if self._context.store is None else self._threads.connect(self._context.store)
        open_tasks: list[Task] = []
        pause = FIRST_PAUSE_S
        # If the store is lost, rank 0 and the round are gone too. Do not reconnect, which may take seconds.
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
        return f"{_PREFIX}/{self._cadence.setting}/{self._context.attempt_id:x}-{self._context.round}-{step}"

    def _announce(self, step: int, due: DueStep, store: Any) -> bool:
        store.set(self._key(step), f"{due.step} {int(due.saved)}")
        self._announced.append(step)
        return True

    def _poll_announcement(self, answer: _Answer, store: Any) -> bool:
        key = self._key(answer.after)
        if not store.check([key]):
            return False
        try:
            step, saved = store.get(key).split()
        except ForgedValue:
            return False  # rank 0's announcement will overwrite it
        answer.due = DueStep(int(step), saved == b"1")
        answer.known.set()
        return True

    def _ping(self, replied: Event, store: Any) -> bool:
        store.check([_PREFIX])
        replied.set()
        return True

    def _count(self, save: SaveId, written: bool, store: Any) -> bool:
        """Count this rank's shard as done. On rank 0, queue a task that waits for the other ranks."""
        store.add(f"{self._key(save.step)}/settled", 1 if written else 1 + _FAILED)
        if self._context.rank == 0:
            self._tasks.put(partial(self._await_all, save, monotonic() + self._save_s))
        return True

    def _await_all(self, save: SaveId, until: float, store: Any) -> bool:
        # Adding 0 reads the counter without blocking if the key does not exist.
        key = f"{self._key(save.step)}/settled"
        failed, count = divmod(int(store.add(key, 0)), _FAILED)
        if count < self._context.world_size and monotonic() < until:
            return False
        self._cadence.settled(save, monotonic(), written=not failed)
        store.delete_key(key)
        # Keep the last announcement before this step: a rank that has saved without calling `due` may not have read it.
        while count >= self._context.world_size and len(self._announced) > 1 and self._announced[1] < save.step:
            store.delete_key(self._key(self._announced.popleft()))
        return True

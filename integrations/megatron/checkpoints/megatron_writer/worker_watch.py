"""Notices the death of a worker of Megatron's asynchronous saves, for which Megatron would wait forever.

A worker holds the copy of a checkpoint, so it is a likely victim when the host runs out of memory. The check runs
wherever Megatron finalizes its saves: before each step, and while it waits for them.

- If no save is pending, the rank replaces its workers, and the other ranks take no part.
- Otherwise all ranks discard their workers, and `MegatronSaves` gives the pending saves up.

A request that cannot be sent, as with a full /dev/shm, counts as a worker that has failed by itself.
"""

import time
from collections.abc import Callable
from functools import partial
from multiprocessing.queues import JoinableQueue
from typing import Any, NamedTuple

from .....protocol.patching.patches import Around, Patches, ignored
from .....worker_runtime import Round
from ...protocols import SaveQueue
from ..collectives import on_any_rank
from ..framework import Framework
from .save_workers import CORE_QUEUES, Death, first_death, kill_workers, note_send_error, track_persistent_worker
from .stall_watch import OldestSaveWatch

OPTIONAL_INTERNALS = ("_cond", "_on_queue_feeder_error", "_unfinished_tasks")
QUEUE_MODULES = (CORE_QUEUES, "nvidia_resiliency_ext.checkpointing.async_ckpt.core")
"""The modules that define an `AsyncCallsQueue`. The version of Megatron decides which one is used."""
POLL_S = 0.1


class Loss(NamedTuple):
    """A worker has died while saves were pending, and all ranks have discarded their workers.

    death: that of this rank's worker, if it is one of the dead.
    has_failed: some rank's worker has failed by itself, rather than by a signal.
    """

    death: Death | None
    has_failed: bool


class WorkerWatch:
    """The workers of one round. The queues that the script has built are left alone."""

    def __init__(self, round: Round, framework: Framework, stalls: OldestSaveWatch) -> None:
        self._round = round
        self._framework = framework
        self._stalls = stalls
        self._last_number = -1
        """The number that the queue has given to the latest request."""

    def connect(self, patches: Patches, finalize: Around) -> None:
        """Follow Megatron's queue until `patches` ends. `finalize` replaces its `maybe_finalize_async_calls`."""

        def follow(module: Any) -> None:
            patches.wrap(module.AsyncCallsQueue, "schedule_async_request", partial(self._if_own, self._schedule))
            patches.wrap(module.AsyncCallsQueue, "maybe_finalize_async_calls", partial(self._if_own, finalize))
            patches.wrap(module.AsyncCallsQueue, "close", partial(self._if_own, self._call_without_hanging))

        for name in QUEUE_MODULES:
            patches.when_imported(name, follow)

    def _if_own(
        self, around: Around, original: Callable[..., object], queue: SaveQueue, *args: Any, **kwargs: Any
    ) -> object:
        if queue is self._framework.save_queue:
            return around(original, queue, *args, **kwargs)
        return original(queue, *args, **kwargs)

    def _schedule(self, original: Callable[..., object], queue: SaveQueue, *args: Any, **kwargs: Any) -> object:
        queue.call_idx = self._last_number  # all ranks must have the same numbers, including one with a new queue
        result = self._call_without_hanging(original, queue, *args, **kwargs)
        self._last_number = queue.call_idx
        return result

    def _call_without_hanging(
        self, method: Callable[..., object], queue: SaveQueue, *args: Any, **kwargs: Any
    ) -> object:
        """Call a method that waits for the worker's answer, and end that wait if a worker dies."""

        def join(channel: Any) -> None:
            track_persistent_worker(queue)  # `method` may just have started it
            with channel._cond:
                while channel._unfinished_tasks.get_value() and first_death() is None:
                    channel._cond.wait(POLL_S)
                    self._stalls.note_unfinished()  # the worker answers only after its previous write

        with Patches() as patches:
            patches.replace(JoinableQueue, "join", join)
            # The queue's thread begins at the first request, and keeps this function.
            patches.replace(JoinableQueue, "_on_queue_feeder_error", staticmethod(note_send_error))
            return method(queue, *args, **kwargs)

    def finalize(
        self, finalize_finished: Callable[[], list[int]], queue: SaveQueue, *, blocking: bool, no_dist: bool
    ) -> tuple[list[int], Loss | None]:
        """Finalize the requests whose writes have ended, and return their numbers. A blocking call polls for all."""
        finalized: list[int] = []
        if (death := first_death()) is not None:
            # A worker that fails by itself would do so in every step.
            self.replace_idle_workers(starts_now=death.is_by_signal and not blocking)
        while queue.async_calls:
            death = first_death()
            if no_dist and death is not None:  # the other ranks may not be here
                raise RuntimeError(f"{death} during a save")
            if not no_dist and on_any_rank(death is not None):
                return finalized, self._discard_on_all_ranks(death)
            finalized += finalize_finished()
            self._stalls.note_unfinished()
            if not blocking:
                break
            if queue.async_calls:
                time.sleep(POLL_S)
        return finalized, None

    def replace_idle_workers(self, *, starts_now: bool) -> None:
        """Replace this rank's workers if one has died and no save is pending.

        starts_now: False leaves their start to the next save.
        """
        death = first_death()
        if death is None or getattr(self._framework.save_queue, "async_calls", None):
            return
        self._round.log(f"{death}; no save was pending, and a new worker takes its place", "warning")
        self._discard_workers()
        if starts_now:
            with self._round.pause(max=self._round.settings.save_timeout):
                self._framework.start_workers()

    def _discard_workers(self) -> None:
        queue = self._framework.save_queue
        kill_workers(queue)
        if queue is not None:
            queue.close = ignored  # its destructor would close the next queue's worker
            self._framework.drop_save_queue()

    def _discard_on_all_ranks(self, death: Death | None) -> Loss:
        round = self._round
        if death is not None:
            round.log(f"{death}; the saves that were pending are lost", "warning")
        with round.pause(max=round.settings.save_timeout):
            self._discard_workers()
            has_failed = on_any_rank(death is not None and not death.is_by_signal)  # then no worker writes any more
        return Loss(death, has_failed)

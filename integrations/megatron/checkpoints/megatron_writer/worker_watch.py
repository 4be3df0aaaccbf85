"""Notices the death of a worker of Megatron's asynchronous saves, for which Megatron would wait forever.

A worker holds the copy of a checkpoint, so it is a likely victim when the host runs out of memory. The check runs
wherever Megatron finalizes its saves: before each step, and while it waits for them.

- If no save is pending, the rank replaces its workers, and the other ranks take no part.
- Otherwise all ranks give the pending saves up, and save the current step synchronously, which needs no worker.
- A worker that has failed by itself would fail at every save, for example if the container forbids CUDA IPC. So the
  round's later saves are synchronous too. The same follows if a request cannot be sent, as with a full /dev/shm.
- If a signal has killed the worker, its rank fails, so that a worker which keeps dying counts against the job's budget.
  A loop that has ended, as after a preemption, does not restart.
"""

import time
from collections.abc import Callable
from functools import partial
from multiprocessing.queues import JoinableQueue
from typing import Any

import torch

from .....protocol.patching.patches import Patches, ignored
from .....worker_runtime import Round
from ...settings import warn_once
from ..collectives import distributed
from ..framework import Framework
from .save_workers import CORE_QUEUES, Death, first_death, kill_workers, note_send_error, track_persistent_worker

OPTIONAL_INTERNALS = ("_cond", "_on_queue_feeder_error", "_unfinished_tasks")
QUEUE_MODULES = (CORE_QUEUES, "nvidia_resiliency_ext.checkpointing.async_ckpt.core")
"""The modules that define an `AsyncCallsQueue`. The version of Megatron decides which one is used."""
POLL_S = 0.1


class WorkerWatch:
    """The workers of one round. A `queue` is an `AsyncCallsQueue`. Those that the script has built are left alone.

    Args:
        give_up_saves: Forgets the training's pending saves, and returns their steps. All ranks call it.
        note_unfinished: Is called when Megatron has found a save to be still under way.
        after_wait: Is called on all ranks when Megatron has waited for a save, which may have failed.

    Attributes:
        save_again: Saves the current state. None once the next step has begun.
    """

    def __init__(
        self,
        round: Round,
        framework: Framework,
        give_up_saves: Callable[[], tuple[int, ...]],
        note_unfinished: Callable[[], None],
        after_wait: Callable[[], None],
    ) -> None:
        self.save_again: Callable[[], None] | None = None
        self._round = round
        self._framework = framework
        self._give_up_saves = give_up_saves
        self._note_unfinished = note_unfinished
        self._after_wait = after_wait
        self._last_number = -1
        """The number that the queue has given to the latest request."""
        self._round_patches = Patches()

    def connect(self, patches: Patches) -> None:
        """Follow Megatron's queue until `patches` ends."""

        def follow(module: Any) -> None:
            patches.wrap(module.AsyncCallsQueue, "schedule_async_request", partial(self._if_own, self._schedule))
            patches.wrap(module.AsyncCallsQueue, "maybe_finalize_async_calls", partial(self._if_own, self._finalize))
            patches.wrap(module.AsyncCallsQueue, "close", partial(self._if_own, self._call_without_hanging))

        for name in QUEUE_MODULES:
            patches.when_imported(name, follow)
        patches.callback(self._forget_state)
        patches.enter_context(self._round_patches)

    def _forget_state(self) -> None:
        self.save_again = None

    def _if_own(
        self, around: Callable[..., Any], original: Callable[..., Any], queue: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if queue is self._framework.save_queue:
            return around(original, queue, *args, **kwargs)
        return original(queue, *args, **kwargs)

    def _schedule(self, original: Callable[..., Any], queue: Any, *args: Any, **kwargs: Any) -> Any:
        queue.call_idx = self._last_number  # all ranks must have the same numbers, including one with a new queue
        result = self._call_without_hanging(original, queue, *args, **kwargs)
        self._last_number = queue.call_idx
        return result

    def _call_without_hanging(self, method: Callable[..., Any], queue: Any, *args: Any, **kwargs: Any) -> Any:
        """Call a method that waits for the worker's answer, and end that wait if a worker dies."""

        def join(channel: Any) -> None:
            track_persistent_worker(queue)  # `method` may just have started it
            with channel._cond:
                while channel._unfinished_tasks.get_value() and first_death() is None:
                    channel._cond.wait(POLL_S)
                    self._note_unfinished()  # the worker answers only after its previous write

        with Patches() as patches:
            patches.replace(JoinableQueue, "join", join)
            # The queue's thread begins at the first request, and keeps this function.
            patches.replace(JoinableQueue, "_on_queue_feeder_error", staticmethod(note_send_error))
            return method(queue, *args, **kwargs)

    def _finalize(
        self, original: Callable[..., list[int]], queue: Any, blocking: bool = False, no_dist: bool = False
    ) -> list[int]:
        """Replace `maybe_finalize_async_calls`. A blocking call polls, so that it checks the workers meanwhile."""
        finalized: list[int] = []
        if (death := first_death()) is not None:
            # A worker that fails by itself would do so in every step.
            self.replace_idle_workers(starts_now=death.is_by_signal and not blocking)
        while queue.async_calls:
            death = first_death()
            if no_dist and death is not None:  # the other ranks may not be here
                raise RuntimeError(f"{death} during a save")
            if not no_dist and _on_any_rank(is_true=death is not None):
                self._recover(death, restarts=not blocking)
                break
            finalized += original(queue, blocking=False, no_dist=no_dist)
            self._note_unfinished()
            if not blocking:
                break
            if queue.async_calls:
                time.sleep(POLL_S)
        if not blocking:
            self._forget_state()
        elif finalized and not no_dist:
            self._after_wait()
        return finalized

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

    def _recover(self, death: Death | None, *, restarts: bool) -> None:
        """Give up the pending saves, and keep the finished steps. All ranks call this. `death` is this rank's."""
        round = self._round
        if death is not None:
            round.log(f"{death}; the saves that were pending are lost", "warning")
        with round.pause(max=round.settings.save_timeout):
            self._discard_workers()
            distributed.barrier()  # no worker writes any more
            lost = self._give_up_saves()
            has_failed = _on_any_rank(is_true=death is not None and not death.is_by_signal)
        if has_failed:
            self._save_synchronously(self._round_patches)
            advice = "see its traceback; async_save=False avoids this message"
            warn_once(round, f"Megatron's save worker has failed, so checkpoints are now saved synchronously: {advice}")
        # Only an export was pending, or Megatron's next save is the earliest one.
        if not lost or self.save_again is None:
            return
        self.save_again_synchronously()
        if restarts and death is not None and not has_failed:
            raise RuntimeError(f"{death} during the save of step {lost[0]}")

    def save_again_synchronously(self) -> None:
        """Save the current state without a worker, unless the next step has begun. All ranks call this."""
        if self.save_again is None:
            return
        with self._round.pause(max=self._round.settings.save_timeout), Patches() as patches:
            self._save_synchronously(patches)
            self.save_again()
            distributed.barrier()  # all ranks have run the callbacks of that checkpoint

    def _save_synchronously(self, patches: Patches) -> None:
        """Turn `async_save` off until `patches` ends."""
        checkpoint = self._framework.config.checkpoint
        patches.callback(setattr, checkpoint, "async_save", checkpoint.async_save)
        checkpoint.async_save = False


def _on_any_rank(*, is_true: bool) -> bool:
    flag = torch.tensor([int(is_true)], dtype=torch.int, device=torch.cuda.current_device())
    distributed.all_reduce(flag)
    return bool(flag.item())

"""A stand-in for Megatron's save and its queue, around the real `MegatronSaves` in a real directory, on one rank.

It writes its files in Megatron's order, and asks for their names and its barriers as Megatron does.
"""

import errno
import os
import shutil
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest
import torch

from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.integrations.megatron.checkpoints import directory
from perdure.integrations.megatron.checkpoints.megatron_writer import (
    guarded_saves,
    save_files,
    stall_watch,
    worker_watch,
)
from perdure.integrations.megatron.checkpoints.megatron_writer.save_workers import Death
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.protocol.patching.patches import Patches
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.commands.step_orders import StepOrders

SHARD = "__0_0.distcp"
FULL = os.strerror(errno.ENOSPC)


@pytest.fixture
def one_rank(monkeypatch):
    """Give the collectives a group, and leave out the threads, the processes and the waits for the disk."""
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(stall_watch, "StallWatch", mock.Mock())
    monkeypatch.setattr(guarded_saves, "tracking_workers", lambda write: write())
    monkeypatch.setattr(
        guarded_saves, "schedule_async_save", lambda original, *args, **kwargs: original(*args, **kwargs)
    )
    monkeypatch.setattr(worker_watch, "POLL_S", 0)

    def at_once(target, args):
        return SimpleNamespace(start=partial(target, *args))

    monkeypatch.setattr(save_files, "threading", SimpleNamespace(Thread=at_once))
    yield
    torch.distributed.destroy_process_group()


class AsyncCallsQueue:
    """Finalizes its requests in their order. A write takes as many polls as its request says."""

    def __init__(self):
        self.async_calls = []
        self.call_idx = -1

    def schedule_async_request(self, request):
        self.call_idx += 1
        self.async_calls.append(request)

    def maybe_finalize_async_calls(self, blocking=False, no_dist=False):
        assert not blocking, "perdure polls instead, to notice a dead worker"
        finalized = []
        for request in self.async_calls:
            request.polls -= 1
        while self.async_calls and self.async_calls[0].polls <= 0:
            finalized.append(self.call_idx)
            for function in self.async_calls.pop(0).finalize_fns:
                function()
        return finalized

    def close(self):
        pass


class Megatron:
    """One round. It is also the `Framework` of its `saves`.

    Attributes:
        refuse: Where the storage refuses each of the next saves: at "mkdir", at the "tail", or nowhere for None.
        polls: How long the next asynchronous writes take.
        failures: The steps and causes that were reported as failed.
        commits: The steps that were reported as committed.
    """

    spares_plain_checkpoints = False

    def __init__(self, save, step=0, last_step=1000, origin=None, **options):
        defaults = {"save_interval": 4, "async_save": False, "save_optim": True, "save_rng": True}
        self.options = SimpleNamespace(save=str(save), non_persistent_ckpt_type=None, **defaults | options)
        self.config = SimpleNamespace(checkpoint=self.options)
        self.root = Path(save)
        self.step = step
        self.last_step = last_step
        self.save_queue = AsyncCallsQueue()
        self.refuse = []
        self.polls = 1
        self.death = None
        self.failures = []
        self.commits = []
        self.warnings = []
        self.orders = StepOrders(mock.MagicMock(index=0), Settings())
        self.round = mock.MagicMock(rank=0, world_size=1, _orders=self.orders)
        self.round.settings.save_retain_interval = None
        self.origin = origin or Origin()
        self.saves = guarded_saves.MegatronSaves(self.round, self, self.origin)
        self.printed = []
        self.module = SimpleNamespace(
            print_rank_0=self.printed.append,
            get_checkpoint_tracker_filename=lambda root: os.path.join(root, TRACKER),
            schedule_async_save=lambda async_request: self.save_queue.schedule_async_request(async_request),
        )

    @contextmanager
    def connected(self):
        queues = ModuleType(worker_watch.QUEUE_MODULES[0])
        queues.AsyncCallsQueue = type("AsyncCallsQueue", (AsyncCallsQueue,), {"__module__": queues.__name__})
        self.save_queue = queues.AsyncCallsQueue()
        with pytest.MonkeyPatch.context() as replace, Patches() as patches:
            replace.setitem(sys.modules, queues.__name__, queues)
            replace.setattr(worker_watch, "first_death", lambda: self.death)
            replace.setattr(worker_watch, "kill_workers", self._kill_workers)
            replace.setattr(guarded_saves, "report_checkpoint_in", lambda _, step, **sizes: self.commits.append(step))
            replace.setattr(
                guarded_saves, "report_failed_save", lambda step, _, why, **__: self.failures.append((step, why))
            )
            replace.setattr(directory, "report_warning", self.warnings.append)
            self.saves.connect(self.module, patches)
            yield self

    # ---- `Framework` ----------------------------------------------------------------------------------------------

    def leave_save(self):
        pass

    def start_workers(self):
        pass

    def drop_save_queue(self):
        self.save_queue = type(self.save_queue)()

    def kill_worker(self):
        self.death = Death(pid=1, code=-9)

    def _kill_workers(self, queue):
        self.death = None
        queue.async_calls.clear()

    # ---- saving ---------------------------------------------------------------------------------------------------

    def save(self, write=None, after_commit=list):
        """Save the current step, as `save_checkpoint` does."""
        arguments = {"is_persistent": True, "is_for_resume": True, "after_commit": after_commit}
        real_prepare = save_files.SaveFiles.prepare

        def prepare(files, save):
            self._refusal = self.refuse.pop(0) if self.refuse else None
            if self._refusal == "mkdir":
                raise OSError(errno.ENOSPC, FULL)
            real_prepare(files, save)

        self.saves._files.prepare = partial(prepare, self.saves._files)
        self.saves.save_durably(write or self._write, self.options, self.step, **arguments)

    def _write(self):
        step = self.step
        refusal = self._refusal
        checkpoint = self.root / committed_name(step)
        (checkpoint / SHARD).write_text("begun")
        self.check_tracker()
        if not self.options.async_save:
            torch.distributed.barrier()
        tracker = self.module.get_checkpoint_tracker_filename(self.options.save)

        def finish_shards():
            if checkpoint.exists():
                (checkpoint / SHARD).write_text("whole")

        def write_tracker():
            if refusal == "tail":
                raise OSError(errno.ENOSPC, FULL)
            (checkpoint / directory.RUN_CONFIG).touch()
            Path(tracker).write_text(str(step))
            torch.distributed.barrier()

        if self.options.async_save:
            request = SimpleNamespace(polls=self.polls, finalize_fns=[finish_shards, write_tracker])
            self.module.schedule_async_save(request)
        else:
            finish_shards()
            write_tracker()

    def poll(self, *, blocking=False):
        self.save_queue.maybe_finalize_async_calls(blocking)

    def train_step(self):
        """Megatron's loop, with what `after_step` adds for its saves."""
        self.poll()
        self.step += 1
        self.saves.record_final_rollback()
        if self.step % self.options.save_interval == 0:
            self.save()
        if self.saves.record.take_retry(self.step):
            self.save()
        if self.step != self.last_step:
            self.saves.note_boundary(self.step, self.save)

    def train_to(self, step):
        while self.step < step:
            self.train_step()

    def finish(self):
        self.train_to(self.last_step)
        if self.step % self.options.save_interval:
            self.save()
        self.poll(blocking=True)

    # ---- what is stored -------------------------------------------------------------------------------------------

    @property
    def tracked(self):
        return read_tracker(self.root)

    @property
    def stored(self):
        """The steps of the complete checkpoints, lowest first."""
        return [step for step in reversed(directory.steps_in(self.root)) if self.is_whole(step)]

    def is_whole(self, step):
        checkpoint = self.root / committed_name(step)
        return (checkpoint / directory.RUN_CONFIG).exists() and (checkpoint / SHARD).read_text() == "whole"

    def check_tracker(self):
        assert self.tracked is None or self.is_whole(self.tracked)

    def lines(self, part):
        return [call.args[0] for call in self.round.log.call_args_list if part in call.args[0]]

    def remove(self, step):
        shutil.rmtree(self.root / committed_name(step))

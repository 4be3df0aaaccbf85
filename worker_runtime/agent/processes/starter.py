"""Starts the agent's child processes from a thread, because a start blocks while a file system stalls.

The child looks up its working directory and its program before `Popen` returns. It also closes its copies of the
agent's descriptors, which waits for the file server if the agent's output is a file there.

One thread makes all starts, in the order of the requests. It never exits, because the kernel would take that for the
death of the parent, and a wrapper such as Apptainer then kills itself (PR_SET_PDEATHSIG).
"""

import errno
import functools
import os
import queue
import signal
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress

import trio

from ....protocol.host.background import start_thread
from .reaper import holding_back_reaper, register_child, release_child, unregistered_children_of

USUAL_START_S = 1.0
"""A cancellation waits this long for a start, so that the caller normally gets the process and can end it in order."""


class _Starter:
    """The thread and its queue. The kernel lists its children under `thread_id`."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        try:
            thread = start_thread("perdure-starter", self._run)
        except RuntimeError:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
        self.thread_id = thread.native_id or 0

    def submit[T](self, function: Callable[[], T]) -> tuple[Future[T], trio.Event]:
        """Queue a call. Return its future, and an event that is set once that is done."""
        future = Future[T]()
        done = trio.Event()
        token = trio.lowlevel.current_trio_token()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())

        def wake(_: object) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(done.set)

        future.add_done_callback(wake)
        self._calls.put(functools.partial(_call, function, future, mask))
        return future, done

    def _run(self) -> None:
        while True:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            self._calls.get()()


def _call[T](function: Callable[[], T], future: Future[T], mask: Iterable[int]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)  # a child inherits the mask of the thread that starts it
    try:
        future.set_result(function())
    except Exception as error:
        future.set_exception(error)


_starter = functools.cache(_Starter)
os.register_at_fork(after_in_child=_starter.cache_clear)


async def look_up[T](function: Callable[[], T]) -> T:
    """Return the result of a function that reads the files of a process that is about to start."""
    future, done = _starter().submit(function)
    try:
        await done.wait()
    finally:
        future.cancel()
    return future.result()


async def start_child(start: Callable[[], int]) -> int:
    """Call `start`, and return the pid of the child that it has started, after `register_child`. Raises OSError.

    If this is cancelled, the child is killed and left to the reaper.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    starter = _starter()
    future, done = starter.submit(functools.partial(_start_and_register, start))
    with trio.move_on_after(USUAL_START_S, shield=True):
        await done.wait()
    try:
        if not done.is_set():
            await done.wait()
    except trio.Cancelled:
        if not future.cancel():
            _kill_unfinished(future, starter.thread_id)
        raise
    return future.result()


def _start_and_register(start: Callable[[], int]) -> int:
    with holding_back_reaper():
        return register_child(start())


def _kill_unfinished(future: Future[int], thread_id: int) -> None:
    """Kill a child whose start is blocked. This cannot wait for its pid, because the agent may exit before that."""
    blocked = unregistered_children_of(thread_id)
    if not future.done():  # otherwise the thread may have gone on to the next start
        for pid in blocked:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    future.add_done_callback(_discard)


def _discard(future: Future[int]) -> None:
    if future.exception() is None:
        os.kill(future.result(), signal.SIGKILL)
        release_child(future.result())
        os.kill(os.getpid(), signal.SIGCHLD)  # the reaper may have skipped the child

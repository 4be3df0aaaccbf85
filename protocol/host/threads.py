"""Threads that only make work faster: it is done without them, too."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class ThreadsIfAny(ThreadPoolExecutor):
    """Where no thread can be had, the caller does the task at once. So it is as soon as a script has reached its end,
    when its last save may be under way still."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        done, taken = Future[T](), threading.Lock()

        def run() -> None:
            # A task whose thread could not be started is in the queue all the same.
            if taken.acquire(blocking=False) and done.set_running_or_notify_cancel():
                try:
                    done.set_result(fn(*args, **kwargs))
                except BaseException as error:
                    done.set_exception(error)

        try:
            super().submit(run)
        except RuntimeError:
            run()
        return done

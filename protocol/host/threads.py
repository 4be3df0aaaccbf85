"""A thread pool for work that also runs correctly, only more slowly, without threads."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor


class InlineFallbackExecutor(ThreadPoolExecutor):
    """Runs a task in the calling thread if no worker thread can be started.

    That happens during interpreter shutdown, when the script's last checkpoint may still be in progress.
    """

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        done = Future[T]()
        taken = threading.Lock()

        def run() -> None:
            # The task stays queued even if its thread failed to start, so make sure that it runs only once.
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

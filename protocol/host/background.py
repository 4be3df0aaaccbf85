"""Starts background threads. They are daemons, so a blocked one cannot keep its process from exiting."""

from collections.abc import Callable
from threading import Thread


def start_thread[*Arguments](name: str, function: Callable[[*Arguments], object], *arguments: *Arguments) -> Thread:
    """Call `function` in a new daemon thread.

    Raises RuntimeError at the limit of threads, and while the interpreter exits. A caller that must find the thread
    even after an interrupt of this call has to create and store a `Thread` first.
    """
    thread = Thread(target=function, args=arguments, name=name, daemon=True)
    thread.start()
    return thread

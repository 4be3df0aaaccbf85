"""Pending calls: C functions that the interpreter runs in the main thread, between two bytecodes."""

import ctypes
import operator
from collections.abc import Callable, Iterator

SET_INTERRUPT = ctypes.cast(ctypes.pythonapi.PyErr_SetInterruptEx, ctypes.c_void_p)
ADD_PENDING_CALL = ctypes.pythonapi.Py_AddPendingCall
"""Resolved at import time. The lookup runs Python code in ctypes, which a nested signal would take for a safe point."""

_NEXT = ctypes.cast(ctypes.pythonapi.PyIter_Next, ctypes.c_void_p)
_libc = ctypes.CDLL(None)
_semaphore = (ctypes.c_long * 8)()
"""A sem_t. It is never freed, because a queued call may run after the runtime has ended."""
_libc.sem_init(ctypes.byref(_semaphore), 0, 0)
_SEM_POST = ctypes.cast(_libc.sem_post, ctypes.c_void_p)
_is_queued = False


def has_run_python() -> bool:
    """Return whether the main thread has executed Python since the last call. The first call returns True.

    The probe is a pending call of `sem_post`, which does not run while the main thread is in native code. At most one
    is queued at a time.
    """
    global _is_queued
    if _is_queued and _libc.sem_trywait(ctypes.byref(_semaphore)) != 0:
        return False
    _is_queued = ADD_PENDING_CALL(_SEM_POST, ctypes.byref(_semaphore)) == 0
    return True


class MainThreadQuery[T]:
    """Lets another thread read a thread-local value of the main thread. Keep it in a global, as with the semaphore.

    The main thread gets no Python frame for that, so no signal handler raises there and no compiler traces it.
    The pending call is `PyIter_Next` on built-in iterators that store the answer. They yield nothing, so it returns
    NULL, which for a pending call means success.
    """

    def __init__(self) -> None:
        self._answers: list[T] = []
        self._queued: Iterator[object] | None = None

    def ask(self, read: Callable[[], T]) -> None:
        """Queue a call of `read`, unless an answer is outstanding. It must be a built-in function that never raises."""
        if self._queued is not None:
            return
        results = map(operator.call, [read])
        self._queued = filter(None, map(self._answers.append, results))
        if ADD_PENDING_CALL(_NEXT, ctypes.py_object(self._queued)) != 0:
            self._queued = None

    def take_answer(self) -> T | None:
        """Return the answer, or None if the main thread has executed no Python since the question."""
        if not self._answers:
            return None
        self._queued = None
        return self._answers.pop()

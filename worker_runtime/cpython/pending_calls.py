"""Pending calls: C functions that the interpreter runs in the main thread, between two bytecodes."""

import ctypes

SET_INTERRUPT = ctypes.cast(ctypes.pythonapi.PyErr_SetInterruptEx, ctypes.c_void_p)
ADD_PENDING_CALL = ctypes.pythonapi.Py_AddPendingCall
"""Resolved at import time. The lookup runs Python code in ctypes, which a nested signal would take for a safe point."""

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

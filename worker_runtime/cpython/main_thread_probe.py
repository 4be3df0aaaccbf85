"""Finds out from another thread whether the main thread is executing Python.

The probe is a pending call, `sem_post`, which the interpreter runs in the main thread between two bytecodes. It does
not run while that thread is in native code. At most one call is queued at a time.
"""

import ctypes

_libc = ctypes.CDLL(None)
_semaphore = (ctypes.c_long * 8)()
"""A sem_t. It is never freed, because a queued call may run after the runtime has ended."""
_libc.sem_init(ctypes.byref(_semaphore), 0, 0)
_SEM_POST = ctypes.cast(_libc.sem_post, ctypes.c_void_p)
_is_queued = False


def has_run_python() -> bool:
    """Return whether the main thread has executed Python since the last call. The first call returns True."""
    global _is_queued
    if _is_queued and _libc.sem_trywait(ctypes.byref(_semaphore)) != 0:
        return False
    _is_queued = ctypes.pythonapi.Py_AddPendingCall(_SEM_POST, ctypes.byref(_semaphore)) == 0
    return True

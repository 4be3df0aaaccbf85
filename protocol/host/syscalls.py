"""The pidfd and memfd system calls and their constants, on every build of Python.

A Python that was built against an old glibc, such as conda-forge's, lacks these names although the kernel has the
calls. Each function uses Python's own version if it exists, and otherwise makes the system call through ctypes. Only
then is ctypes imported, because small helper processes import this module too.

If the kernel lacks one of the pidfd calls, `emulated_pidfds.py` replaces them all. It too is imported only if needed.
"""

import errno
import functools
import os
import signal
from collections.abc import Callable

# These values are part of the kernel's ABI, and the same on all architectures.
P_PIDFD = 3
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
F_ADD_SEALS = 1033
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4

_NUMBERS = {
    "x86_64": {"pidfd_open": 434, "pidfd_send_signal": 424, "memfd_create": 319},
    "aarch64": {"pidfd_open": 434, "pidfd_send_signal": 424, "memfd_create": 279},
}.get(os.uname().machine, {})


class MissingFromPythonError(OSError):
    """This build of Python lacks a system call, and the call's number on this architecture is unknown."""


@functools.cache
def has_pidfds() -> bool:
    """Whether this process can use the kernel's pidfds. Raises OSError if it is out of descriptors or memory.

    The calls are tried, because distributions backport some of them, and a container may forbid any.
    """
    try:
        pidfd = _kernel_pidfd_open(os.getpid())
        try:
            _kernel_pidfd_send_signal(pidfd, 0)
            os.waitid(P_PIDFD, pidfd, os.WEXITED | os.WNOHANG)
        finally:
            os.close(pidfd)
    except ChildProcessError:
        pass  # expected, because a process is not its own child
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            raise
        return False
    return True


def pidfd_open(pid: int, *, is_polled: bool = True) -> int:
    """Return a close-on-exec descriptor that refers to the process `pid`. Raises OSError.

    is_polled: the descriptor must become readable when the process exits. For an emulated one, that costs a thread.
    """
    if has_pidfds():
        return _kernel_pidfd_open(pid)
    from .emulated_pidfds import open_pidfd

    return open_pidfd(pid, is_polled=is_polled)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send the signal `number` to the process that `pidfd` refers to. Raises OSError."""
    if has_pidfds():
        _kernel_pidfd_send_signal(pidfd, number)
        return
    from .emulated_pidfds import pid_of

    os.kill(pid_of(pidfd), number)


def pidfd_wait(pidfd: int, options: int) -> os.waitid_result | None:
    """Call `waitid` for the child that `pidfd` refers to. Raises ChildProcessError if it has been reaped."""
    if has_pidfds():
        return os.waitid(P_PIDFD, pidfd, options)
    from .emulated_pidfds import pid_of

    try:
        return os.waitid(os.P_PID, pid_of(pidfd), options)
    except ProcessLookupError as error:
        raise ChildProcessError(errno.ECHILD, str(error)) from None


def _kernel_pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("pidfd_open", pid, 0)


def _kernel_pidfd_send_signal(pidfd: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call("pidfd_send_signal", pidfd, number, 0, 0)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Return the descriptor of a new in-memory file, which /proc lists as `/memfd:NAME`. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _call("memfd_create", os.fsencode(name), flags)


def _call(name: str, *arguments: int | bytes) -> int:
    import ctypes

    if name not in _NUMBERS:
        raise MissingFromPythonError(errno.ENOSYS, f"this build of Python lacks {name}; use another build")
    # `syscall` reads every argument as a long, but ctypes would pass a Python integer as an int.
    words = [each if isinstance(each, bytes) else ctypes.c_long(each) for each in (_NUMBERS[name], *arguments)]
    result = _libc_syscall()(*words)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


@functools.cache
def _libc_syscall() -> Callable[..., int]:
    import ctypes

    return ctypes.CDLL(None, use_errno=True).syscall

"""Checks at startup that the system calls that the agent needs are available.

An old kernel may lack one, and a container's seccomp profile may forbid one. Robust mutexes are optional: without them,
the death of a rank that uses much memory is detected later. So are pidfds, which `protocol/host/syscalls.py` emulates.
"""

import errno
import os
import resource
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

from ...protocol.host.syscalls import (
    MFD_ALLOW_SEALING,
    MFD_CLOEXEC,
    MissingFromPythonError,
    memfd_create,
)
from .processes.reaper import become_subreaper

FILES = 64
FILES_OF_A_RANK = 8
"""An agent needs `FILES` open files, plus this many per rank: socket, heartbeat page, output streams, pidfd."""

NEEDED: Mapping[str, Callable[[], object]] = MappingProxyType(
    {
        "memfd_create": lambda: os.close(memfd_create("perdure-try", MFD_CLOEXEC | MFD_ALLOW_SEALING)),
        "socketpair(SOCK_SEQPACKET)": lambda: [end.close() for end in socket.socketpair(type=socket.SOCK_SEQPACKET)],
        "eventfd": lambda: os.close(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)),
        "prctl(PR_SET_CHILD_SUBREAPER)": become_subreaper,
        "/proc/PID/task/TID/children": lambda: Path(f"/proc/self/task/{os.getpid()}/children").read_bytes(),
    }
)
"""System calls by name, each with a function that tries it and raises OSError or AttributeError if it is missing."""


def too_few_files(slots: int) -> str:
    """Raise the open file limit to what `slots` ranks need. Return an error message, or "" on success."""
    needed = FILES + FILES_OF_A_RANK * slots
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if resource.RLIM_INFINITY != soft < needed:
        if resource.RLIM_INFINITY != hard < needed:
            return (
                f"this host allows {hard} open files per process, but --nproc {slots} needs {needed}; "
                "raise the limit (ulimit -Hn, LimitNOFILE=)"
            )
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
    return ""


def missing() -> str:
    """Return an error message that names the missing system calls and the fix; empty if none is missing."""
    lacking: dict[str, str] = {}
    not_in_python: list[str] = []
    for name, attempt in NEEDED.items():
        try:
            attempt()
        except (AttributeError, MissingFromPythonError):
            not_in_python.append(name)
        except OSError as error:
            lacking[name] = errno.errorcode.get(error.errno or 0, str(error))
    if not_in_python:
        return (
            f"cannot supervise ranks here: {sys.executable} was built without {', '.join(not_in_python)}; "
            "use a Python that was built against a newer glibc, such as your distribution's"
        )
    if not lacking:
        return ""
    names = ", ".join(f"{name} ({why})" for name, why in lacking.items())
    fix = "a kernel that has these calls, and a container whose seccomp profile allows them"
    return f"cannot supervise ranks here: Linux {os.uname().release} lacks {names}; perdure requires {fix}"

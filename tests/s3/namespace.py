"""A network namespace with nothing but loopback, so that no S3 client of a test can reach another host.

A namespace belongs to a thread, and new threads and processes inherit it. A process keeps one namespace for all its
tests, because obstore's threads stay in the namespace in which they were started.
"""

import contextlib
import ctypes
import functools
import os
import subprocess
from pathlib import Path

CLONE_NEWNET = 0x40000000
CURRENT = "/proc/thread-self/ns/net"
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name, *arguments):
    if getattr(_libc, name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


@contextlib.contextmanager
def inside(path):
    """Move this thread into the namespace at `path`, and back afterwards."""
    with open(CURRENT) as before, open(path) as wanted:
        _call("setns", wanted.fileno(), CLONE_NEWNET)
        try:
            yield
        finally:
            _call("setns", before.fileno(), CLONE_NEWNET)


@contextlib.contextmanager
def new_namespace():
    """Move this thread into a new namespace, and back afterwards."""
    with inside(CURRENT):
        _call("unshare", CLONE_NEWNET)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield


@functools.cache
def _private():
    with new_namespace():
        return f"/proc/self/fd/{os.open(CURRENT, os.O_RDONLY)}"


@contextlib.contextmanager
def isolated():
    """Move this thread into the process's private namespace, and back afterwards."""
    with inside(_private()):
        for thread in Path("/proc/self/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                if (thread / "comm").read_text().startswith("tokio"):
                    is_inside = os.readlink(thread / "ns/net") == os.readlink(CURRENT)
                    assert is_inside, "an earlier test used obstore in this process without the `s3` fixture"
        yield

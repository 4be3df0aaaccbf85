"""Ends waits that gloo has forgotten.

When a connection breaks while gloo answers the peer's "I am ready" with the data, the operation is in none of gloo's
lists. Its waiter then sleeps until its timeout, half an hour by default (with torch 2.13 about one SIGKILL in fifteen
left a survivor in `UnboundBuffer::waitSend`). gloo has a function that ends such a wait,
`UnboundBuffer::abortWaitSend`, and torch exports it, but not the buffer.

So the buffer is found by its waiter. The kernel shows on which futex each of our threads sleeps. That is at a known
place in a condition variable, which is at a known place in the buffer. The buffer counts only if it begins with the
address of its class's table of virtual functions, and only if the same thread sleeps there in two looks. With another
libc or gloo, where the places differ, nothing is done, and the process is replaced after
`recovery_timeout`.
"""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from ...protocol.host import futex

FUTEX_IN_CONDITION = (32, 36, 40, 44)
"""Offsets of the words in pthread_cond_t on which its waiters sleep, for all versions of glibc."""

RECEIVE_CONDITION, SEND_CONDITION = 0x58, 0x88
"""Offsets of the condition variables in an UnboundBuffer: they follow the pointer to its virtual functions, the data's
address and size, the context (16 bytes), a spare byte (8) and the mutex (40).
"""

_CLASS = "N4gloo9transport3tcp13UnboundBuffer"
SYMBOLS = _TABLE, _ABORT_SEND, _ABORT_RECEIVE = (
    f"_ZTV{_CLASS}E",
    f"_Z{_CLASS}13abortWaitSendEv",
    f"_Z{_CLASS}13abortWaitRecvEv",
)
"""What torch's library has to export."""
_TABLE_HEADER = 16
"""An object points behind the first two words of its class's table."""

Sleeper = tuple[int, int]
"""A thread and the futex that it sleeps on."""


class LostWaits:
    """Finds threads that wait at the same place in two calls of `end`."""

    def __init__(self) -> None:
        self._seen: set[Sleeper] = set()
        self._library: Any = None

    def end(self) -> int:
        """End the waits that have lasted since the last call. Returns how many there were."""
        if futex.NUMBER is None or "torch" not in sys.modules:
            return 0
        sleepers = set(_sleepers())
        lasting, self._seen = sleepers & self._seen, sleepers
        library = self._torch() if lasting else None
        return 0 if library is None else sum(_wake(library, address) for _, address in lasting)

    def _torch(self) -> Any:
        """The library that contains gloo, if torch has loaded it."""
        if self._library is None:
            file: str | None = getattr(sys.modules.get("torch"), "__file__", None)
            if file is not None:
                with suppress(OSError):
                    self._library = ctypes.CDLL(library_path(file), mode=os.RTLD_NOLOAD | os.RTLD_LAZY)
        return self._library


def library_path(torch_file: str) -> str:
    """Return the path of the library that contains gloo, given `torch.__file__`."""
    return os.path.join(os.path.dirname(torch_file), "lib", "libtorch_cpu.so")


def _sleepers() -> Iterator[Sleeper]:
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError, ValueError, IndexError):
            with open(f"/proc/self/task/{thread}/syscall", "rb", buffering=0) as file:
                words = file.read(256).split()
            if int(words[0]) == futex.NUMBER:
                yield int(thread), int(words[1], 16)


def _wake(library: Any, address: int) -> bool:
    """End the wait on the futex at `address`, if it is that of a buffer of gloo."""
    try:
        table = ctypes.addressof(ctypes.c_char.in_dll(library, _TABLE)) + _TABLE_HEADER
        ways = (
            (SEND_CONDITION, getattr(library, _ABORT_SEND)),
            (RECEIVE_CONDITION, getattr(library, _ABORT_RECEIVE)),
        )
    except (AttributeError, ValueError):
        return False
    for inside in FUTEX_IN_CONDITION:
        for condition, abort in ways:
            buffer = address - inside - condition
            if _word_at(buffer) == table:
                abort(ctypes.c_void_p(buffer))
                return True
    return False


def _word_at(address: int) -> int | None:
    """The 8 bytes at `address`, None if nothing is there."""
    with suppress(OSError, OverflowError, ValueError):
        memory = os.open("/proc/self/mem", os.O_RDONLY | os.O_CLOEXEC)
        try:
            return int.from_bytes(os.pread(memory, 8, address), sys.byteorder)
        finally:
            os.close(memory)
    return None

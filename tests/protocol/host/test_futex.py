"""A thread sleeps on a word until another one wakes it."""

import ctypes
import threading
import time

import pytest

from perdure.protocol.host import futex


@pytest.mark.skipif(futex.NUMBER is None, reason="the number of the system call is not known for this machine")
def test_a_sleeping_thread_is_woken() -> None:
    word = ctypes.c_uint32(7)
    address = ctypes.addressof(word)
    futex.wait(address, 8)  # returns immediately, because the value differs

    def sleep() -> None:
        while word.value == 7:
            futex.wait(address, 7)

    sleeper = threading.Thread(target=sleep)
    sleeper.start()
    word.value = 8
    until = time.monotonic() + 60
    while sleeper.is_alive() and time.monotonic() < until:
        futex.wake(address)
        sleeper.join(0.01)
    assert not sleeper.is_alive()

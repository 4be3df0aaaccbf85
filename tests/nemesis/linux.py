"""The system calls for namespaces and mounts, which cost far less CPU time than the programs that make them."""

import ctypes
import os

NEW_MOUNTS = 0x20000
NEW_HOST_NAME = 0x4000000
READ_ONLY = 0x1
REMOUNT = 0x20
BIND = 0x1000

_libc = ctypes.CDLL(None, use_errno=True)


def unshare(flags):
    _check(_libc.unshare(flags), "unshare")


def mount(source, target, *, flags=0, kind="none", options=""):
    words = map(os.fsencode, (source, target, kind))
    _check(_libc.mount(*words, ctypes.c_ulong(flags), options.encode()), target)


def _check(result, subject):
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(subject))

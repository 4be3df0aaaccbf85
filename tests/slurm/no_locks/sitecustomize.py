"""With this directory in PYTHONPATH, byte-range locks fail as on Lustre without the mount option `flock`."""

import errno
import fcntl
import os

_fcntl = fcntl.fcntl


def _without_locks(file, command, *arguments):
    if command in (fcntl.F_OFD_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    return _fcntl(file, command, *arguments)


fcntl.fcntl = _without_locks

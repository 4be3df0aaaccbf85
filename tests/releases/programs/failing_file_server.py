"""A job's `sitecustomize`. The first creation of a data file in `save` fails, and so does the first after the kill."""

import errno
import os
import sys


def fail_once(event, args):
    if event != "open" or not isinstance(args[0], str) or not args[2] & os.O_CREAT:
        return
    folder, save, name = os.path.abspath(args[0]).partition("/save/")
    if not save or ".distcp" not in name:
        return
    is_before_kill = os.path.exists(f"{folder}/kill")
    try:
        os.mkdir(f"{folder}/has-failed-{is_before_kill}")
    except FileExistsError:
        return
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE), args[0])


sys.addaudithook(fail_once)

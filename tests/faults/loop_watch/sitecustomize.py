"""Watches the event loop of each agent and controller that has this directory on its PYTHONPATH.

Each such process appends to `$LOOP_WATCH/PID`: a line `tick` for every TICK_S in which its loop runs, a line `ended`,
and a line `blocking` for each call in the loop's thread that a stalled file system could block.
`$LOOP_WATCH_STALL_LIMIT_S` shortens the wait for a stall.
"""

import importlib
import os
import sys
import threading

TICK_S = 0.1
KERNEL_PATHS = ("/proc", "/sys/", "/dev/")
STARTS = {"subprocess.Popen", "os.posix_spawn", "os.fork", "os.system", "ctypes.dlopen", "import"}
WITH_PATH = {"open", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate"}
UNAUDITED = ("stat", "lstat", "statvfs", "access", "readlink", "fstat", "isatty", "write", "fsync")
"""The functions of `os` that raise no audit event. Each takes a path or a descriptor first."""


class LoopWatch:
    def __init__(self, directory):
        self._file = os.open(f"{directory}/{os.getpid()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._write = os.write
        self._pid = os.getpid()
        self._is_ticking = False

    def install(self):
        for name in UNAUDITED:
            setattr(os, name, self._audited(name, getattr(os, name)))
        sys.addaudithook(self._audit)

    def _audited(self, name, function):
        def audited(target, *arguments, **options):
            self._audit(name, (target,))
            return function(target, *arguments, **options)

        return audited

    def _audit(self, event, arguments):
        if event not in STARTS and event not in WITH_PATH and event not in UNAUDITED:
            return
        lowlevel = sys.modules.get("trio.lowlevel")
        if threading.current_thread() is not threading.main_thread() or os.getpid() != self._pid:
            return
        if not hasattr(lowlevel, "in_trio_task") or not lowlevel.in_trio_task():
            return
        if not self._is_ticking:
            self._is_ticking = True
            lowlevel.spawn_system_task(self._tick)
        if may_block(event, arguments):
            self._record(f"blocking {event} {arguments[:1]} at {callers()}")

    async def _tick(self):
        try:
            while True:
                self._record("tick")
                await sys.modules["trio"].sleep(TICK_S)
        finally:
            self._record("ended")

    def _record(self, line):
        self._write(self._file, f"{line}\n".encode())


def may_block(event, arguments):
    if event == "ctypes.dlopen":
        return arguments[0] is not None  # None stands for the program itself
    if event in STARTS:
        return True
    if isinstance(arguments[0], int):
        return arguments[0] in (1, 2)  # the job's output; other files must have been opened by a path
    return not os.fsdecode(arguments[0]).startswith(KERNEL_PATHS)


def callers():
    places = []
    frame = sys._getframe(2)
    while frame is not None and len(places) < 4:
        if not frame.f_code.co_filename.startswith(("<frozen", __file__)):
            places.append(f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}")
        frame = frame.f_back
    return " < ".join(places)


if {"run", "controller"} & set(sys.orig_argv[:6]):
    LoopWatch(os.environ["LOOP_WATCH"]).install()
    if limit_s := os.environ.get("LOOP_WATCH_STALL_LIMIT_S"):
        importlib.import_module("perdure.protocol.reports.probes").STALL_LIMIT_S = float(limit_s)

"""Fault injection for checkpoints and the journal: kills processes at chosen file operations, or slows down disks.

Every Python process of a job imports this module if its directory is in PYTHONPATH. It acts only if FAULTS_KILLS,
FAULTS_SLOW, FAULTS_HELD, FAULTS_LATE_WRITER, FAULTS_ECHO, FAULTS_SUSPEND or FAULTS_SYNCED is set.

FAULTS_KILLS names a JSON file with a list of kills, which happen in order, once each. A kill happens just before the
first matching file operation of the named program, provided that a checkpoint has been committed since the previous
kill. The key `signal` replaces SIGKILL. The key `said` delays the operation and the kill until a trainer sets that
flag.

FAULTS_SLOW is a list with one pair per rank: the time to write the first shard, and each later shard. Times are in
training steps, not seconds. The trainer reports its progress with the flags `at-<rank>-<step>`.

FAULTS_HELD is a step. Its writes wait for the flag `release`, and then fail if the flag `full` is set.

FAULTS_LATE_WRITER holds each writer process before its imports, until the flag `writer-<generation>` is set.
"""

import contextlib
import errno
import json
import os
import re
import signal
import sys
import time
from typing import Any


def parent_of(pid: int) -> int:
    with open(f"/proc/{pid}/stat", "rb") as file:
        return int(file.read().rpartition(b")")[2].split()[1])


def children_of(pid: int) -> list[int]:
    found: list[int] = []
    for thread in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{thread}/children") as file:
            found += map(int, file.read().split())
    return found


def command_of(pid: int) -> str:
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        return file.read().replace(b"\0", b" ").decode()


def controller_of(kill: dict[str, Any]) -> int:
    with open(kill["endpoint"]) as file:
        return json.load(file)["process"][1]


def is_living(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0] != b"Z"
    except OSError:
        return False


def victims_of(kill: dict[str, Any]) -> list[int]:
    me = os.getpid()
    if kill["victim"] == "itself":
        return [me]
    if kill["victim"] == "parent":
        return [parent_of(me)]
    if kill["victim"] == "controller":
        return [controller_of(kill)]
    # Kill all ranks. This process is a writer, so the ranks are its parent and the parent's siblings.
    agent = parent_of(parent_of(me))
    return [pid for pid in children_of(agent) if "train.py" in command_of(pid) or pid == parent_of(me)]


def fits(kill: dict[str, Any], event: str, arguments: tuple[Any, ...]) -> bool:
    if event != kill["event"]:
        return False
    paths = [os.fsdecode(each) for each in arguments[:2] if isinstance(each, str | bytes | os.PathLike)]
    path = paths[-1 if event == "os.rename" and kill["to"] else 0] if paths else ""
    return all(part in path for part in kill["parts"])


def is_due(kill: dict[str, Any], folder: str) -> bool:
    """Whether a checkpoint has been committed since the previous kill, and a controller that is the target is alive."""
    try:
        if kill["victim"] == "controller" and not is_living(controller_of(kill)):
            return False
        since = os.stat(f"{folder}/done-{kill['after']}").st_mtime_ns if kill["after"] else 0
        return any(
            "." not in each.name and each.stat().st_ctime_ns > since
            for each in os.scandir(kill["saves"])
            if each.name.startswith("iter_")
        )
    except FileNotFoundError:
        return False


def install(kills: list[dict[str, Any]], folder: str) -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in events:
            return
        for kill in mine:
            if fits(kill, event, arguments) and is_due(kill, folder) and claim(folder, kill["name"]):
                wait_for_flag(kill.get("said"))
                for pid in victims_of(kill):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, kill.get("signal", signal.SIGKILL))

    program = " ".join(sys.orig_argv)
    mine = [kill for kill in kills if f"checkpoint_io.{kill['program']}" in program]
    events = {kill["event"] for kill in mine}
    if mine:
        sys.addaudithook(hook)


def wait_for_flag(name: str | None) -> None:
    end = time.monotonic() + 60
    while name and not os.path.exists(f"{os.environ['FAULTS_FOLDER']}/said-{name}") and time.monotonic() < end:
        time.sleep(0.005)


def claim(folder: str, name: str) -> bool:
    """Return True for the first caller only. The `open` here also triggers the audit hook, but matches no kill."""
    try:
        os.close(os.open(f"{folder}/done-{name}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    except FileExistsError:
        return False
    return True


WRITING = r"/(?:iter|saving)_(\d+)[^/]*/\.__"
"""Matches a file that is being written on either tier up to its rank, and captures the step."""


class SlowDisk:
    """The slow disk of one rank. A single thread writes the rank's shards in sequence."""

    def __init__(self, said: str, rank: int, first: int, further: int) -> None:
        self._said = said
        self._rank = rank
        self._lasts = first
        self._further = further
        self._free_at = 0
        self._seen: set[int] = set()

    def hook(self, event: str, arguments: tuple[Any, ...]) -> None:
        found = re.search(rf"{WRITING}{self._rank}_0\.", str(arguments[0])) if event == "open" else None
        if found is None or int(found[1]) in self._seen:
            return
        self._seen.add(int(found[1]))
        self._free_at = max(self._free_at, int(found[1])) + self._lasts
        self._lasts = self._further
        while not any(
            os.path.exists(f"{self._said}-{name}") for name in (f"at-{self._rank}-{self._free_at}", "release")
        ):
            time.sleep(0.001)


def slow_down(disks: list[list[int]], folder: str) -> None:
    """Install the slow disks of all ranks, because a writer does not know its rank."""
    if "checkpoint_io.writer" in " ".join(sys.orig_argv):
        for rank, (first, further) in enumerate(disks):
            sys.addaudithook(SlowDisk(f"{folder}/said", rank, first, further).hook)


def hold_writes_of(step: int, folder: str) -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        found = re.search(rf"{WRITING}\d+_0\.", str(arguments[0])) if event == "open" else None
        if found is None or int(found[1]) != step:
            return
        while not os.path.exists(f"{folder}/said-release"):
            time.sleep(0.01)
        if os.path.exists(f"{folder}/said-full"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    sys.addaudithook(hook)


def echo_while_syncing(folder: str) -> None:
    """Once the flag `echo` is set, send the controller SIGTERM at its next journal sync and slow that sync down."""
    sync = os.fdatasync

    def slowly(fd: int) -> None:
        if os.path.exists(f"{folder}/said-echo") and claim(folder, "echo"):
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(1.2)
        sync(fd)

    os.fdatasync = slowly


def suspend_while_working(folder: str) -> None:
    """Once the flag `suspend` is set, stop the controller after it has read its next messages."""
    from perdure.controller.receiver import MessageReceiver

    detect = MessageReceiver.detect_silence

    def later(*args: Any) -> Any:
        if os.path.exists(f"{folder}/said-suspend") and claim(folder, "suspend"):
            os.kill(os.getpid(), signal.SIGSTOP)
        return detect(*args)

    MessageReceiver.detect_silence = later


def note_syncs(folder: str) -> None:
    """Log the journal's size at each sync to the file `synced`: the bytes that would survive a machine crash."""
    sync = os.fdatasync

    def noting(fd: int) -> None:
        if os.readlink(f"/proc/self/fd/{fd}").endswith("/journal"):  # the history and the lease are synced too
            with open(f"{folder}/synced", "a") as notes:
                print(os.fstat(fd).st_size, file=notes)
        sync(fd)

    os.fdatasync = noting


if "FAULTS_SYNCED" in os.environ and "controller" in sys.orig_argv:
    note_syncs(os.environ["FAULTS_FOLDER"])
if "FAULTS_ECHO" in os.environ and "controller" in sys.orig_argv:
    echo_while_syncing(os.environ["FAULTS_FOLDER"])
if "FAULTS_SUSPEND" in os.environ and "controller" in sys.orig_argv:
    suspend_while_working(os.environ["FAULTS_FOLDER"])
if "FAULTS_LATE_WRITER" in os.environ and "checkpoint_io.writer" in " ".join(sys.orig_argv):
    wait_for_flag(f"writer-{os.environ['PERDURE_GENERATION']}")
if "FAULTS_HELD" in os.environ and "checkpoint_io.writer" in " ".join(sys.orig_argv):
    hold_writes_of(int(os.environ["FAULTS_HELD"]), os.environ["FAULTS_FOLDER"])
if "FAULTS_SLOW" in os.environ:
    slow_down(json.loads(os.environ["FAULTS_SLOW"]), os.environ["FAULTS_FOLDER"])
if "FAULTS_KILLS" in os.environ:
    with open(os.environ["FAULTS_KILLS"]) as described:
        install(json.load(described), os.environ["FAULTS_FOLDER"])

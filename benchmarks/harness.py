"""Shared benchmark code: jobs that clean up after themselves, comparison rows, and their output.

Two rules make results comparable. Both sides alternate within one invocation, so that background load affects them
equally, and only medians and their ratio are compared. Timestamps use CLOCK_MONOTONIC, which all processes share.
"""

import argparse
import contextlib
import ctypes
import fcntl
import json
import os
import platform
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, cast

PEERS = Path(__file__).resolve().parent / "peers"
PERDURE = [sys.executable, "-P", "-m", "perdure.cli.main"]

Event = dict[str, Any]


class BenchmarkFailed(Exception):
    """A benchmark job failed or timed out. The message includes the end of its output."""


# ---- measurements ---------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """One comparison. Smaller is better on both sides."""

    case: str
    metric: str
    unit: str
    ours: list[float]
    peer: list[float]
    peer_name: str

    def as_dict(self) -> dict[str, Any]:
        ours, peer = middle(self.ours), middle(self.peer)
        return {
            "case": self.case,
            "metric": self.metric,
            "unit": self.unit,
            "ours": ours,
            "peer": peer,
            "peer_name": self.peer_name,
            "ratio": digits(peer / ours) if ours and peer is not None else None,
            "runs": max(len(self.ours), len(self.peer)),
            "ours_spread": spread(self.ours),
            "peer_spread": spread(self.peer),
        }


def digits(value: float) -> float:
    """Round `value` to four significant digits."""
    return float(f"{value:.4g}")


def middle(values: Sequence[float]) -> float | None:
    return digits(statistics.median(values)) if values else None


def spread(values: Sequence[float]) -> list[float]:
    return [digits(min(values)), digits(max(values))] if values else []


def machine() -> dict[str, Any]:
    """Describe the machine and the package versions."""
    packages: dict[str, str] = {}
    for name in ("perdure", "torch", "pyzmq", "trio", "nvidia-resiliency-ext", "torch_checkpointing"):
        try:
            packages[name] = version(name)
        except PackageNotFoundError:
            continue
    pages = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "cpus": os.cpu_count(),
        "memory_gib": round(pages / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load": [round(value, 2) for value in os.getloadavg()],
        "packages": packages,
    }


def in_turns(sides: Sequence[Callable[[], None]], times: int) -> None:
    """Call each side `times` times: ours, theirs, ours, theirs ..."""
    for _ in range(times):
        for side in sides:
            side()


# ---- command line and output ----------------------------------------------------------------------------------


def argument_parser(description: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of a table")
    parser.add_argument("--quick", action="store_true", help="fewer runs: about a minute on an idle machine")
    return parser


def parse_options(parser: argparse.ArgumentParser, **quick: object) -> argparse.Namespace:
    """Parse the command line. With `--quick`, `quick` replaces the defaults; explicit options still take precedence."""
    if parser.parse_args().quick:
        parser.set_defaults(**quick)
    return parser.parse_args()


def progress(text: str) -> None:
    """Print progress to stderr, because stdout is reserved for the result."""
    print(text, file=sys.stderr, flush=True)


def report(benchmark: str, rows: Sequence[Row], as_json: bool, **more: Any) -> None:
    """Print the result; `more` are further fields of the JSON object."""
    found = [row.as_dict() for row in rows]
    if as_json:
        print(json.dumps({"benchmark": benchmark, "machine": machine(), "rows": found, **more}))
        return
    table = [("case", "metric", "runs", "median", "min to max", "compared with", "median", "peer / ours")]
    table += map(_cells, found)
    print_table(table)
    for name, value in more.items():
        _print_field(name, value)


def print_table(table: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for line in table:
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def _cells(row: dict[str, Any]) -> tuple[str, str, str, str, str, str, str, str]:
    ours, peer = ("" if row[side] is None else f"{row[side]:g} {row['unit']}" for side in ("ours", "peer"))
    between = " to ".join(f"{value:g}" for value in row["ours_spread"]) if row["runs"] > 1 else ""
    ratio = "" if row["ratio"] is None else f"{row['ratio']:.2f}"
    return row["case"], row["metric"], str(row["runs"]), ours, between, peer and row["peer_name"], peer, ratio


def _print_field(name: str, value: Any) -> None:
    """Print one line for `value`, or one per entry if it is a list."""
    for each in cast("list[Any]", value) if isinstance(value, list) else [value]:
        pairs = cast("dict[str, Any]", each).items() if isinstance(each, dict) else ()
        print(f"{name}: {', '.join(f'{key} {entry}' for key, entry in pairs) or each}")


# ---- jobs -----------------------------------------------------------------------------------------------------


ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "CUDA_VISIBLE_DEVICES": "",
    "TORCH_CPP_LOG_LEVEL": "fatal",
    "PYTHONWARNINGS": "ignore",
    "PYTHONDONTWRITEBYTECODE": "",  # otherwise a system that restarts processes may compile torch each time
    # torch's store client does a reverse DNS lookup of 127.0.0.1. Use TCP, because a lost UDP reply costs 5 s.
    "RES_OPTIONS": "use-vc",
}
"""Environment of every process on both sides."""


CLONE_NEWUSER, CLONE_NEWNET, SIOCSIFFLAGS, IFF_UP = 0x10000000, 0x40000000, 0x8914, 1


def isolate_network() -> None:
    """Move this process and its future children into a network namespace that has only the loopback interface.

    torch's store and torchft's servers listen on all interfaces, whatever address they are given.
    """
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)):
        progress(f"no network namespace ({os.strerror(ctypes.get_errno())}): some servers listen on all interfaces")
        return
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text)
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Job:
    """A group of processes with a temporary directory. Leaving the context kills them and deletes the directory.

    Descendants are found by a marker in their environment, because some peers fork daemons into new sessions.
    """

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="perdure-bench-"))
        self.events_file = self.folder / "events.jsonl"
        self.events_file.touch()
        self._events: list[Event] = []
        self._bytes_read = 0
        self.mark = f"BENCHMARK_JOB={uuid.uuid4().hex}"
        self.processes: list[subprocess.Popen[bytes]] = []
        self.essential: list[subprocess.Popen[bytes]] = []
        """Processes whose failure fails the benchmark. The others may be killed by fault injection."""

    def __enter__(self) -> "Job":
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # also clean up after SIGTERM
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill_all()
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self, command: Sequence[str], commands: bool = False, **environment: str) -> subprocess.Popen[bytes]:
        """Start one process; its output goes to a file of its own. With `commands` its standard input is a pipe."""
        name, _, value = self.mark.partition("=")
        with open(self.folder / f"output-{len(self.processes)}.log", "wb") as output:
            process = subprocess.Popen(
                command,
                env={**os.environ, **ENVIRONMENT, "TMPDIR": str(self.folder), **environment, name: value},
                stdin=subprocess.PIPE if commands else subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def events(self, kind: str | None = None, after: float = 0.0, **wanted: Any) -> list[Event]:
        """Return the matching events so far in time order, ignoring a partly written last line."""
        if self.events_file.stat().st_size > self._bytes_read:  # keep polling cheap for the job's sake
            with self.events_file.open("rb") as file:
                file.seek(self._bytes_read)
                *lines, _ = file.read().split(b"\n")
            self._events += map(json.loads, lines)
            self._bytes_read += sum(len(line) + 1 for line in lines)
        found = [event for event in self._events if event["t"] > after]
        if kind is not None:
            wanted["kind"] = kind
        found = [event for event in found if all(event.get(name) == value for name, value in wanted.items())]
        return sorted(found, key=lambda event: event["t"])

    def wait_for(self, what: str, condition: Callable[[], bool], timeout_s: float) -> None:
        """Poll until `condition` is true. The polling interval does not affect results, which use worker timestamps."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            if any(process.poll() for process in self.essential):
                raise BenchmarkFailed(f"waiting for {what}: a process has failed\n{self.tail()}")
            if time.monotonic() > deadline:
                raise BenchmarkFailed(f"no {what} within {timeout_s:.0f} s\n{self.tail()}")
            time.sleep(0.02)

    def wait_for_end(self, timeout_s: float) -> None:
        self.wait_for("end of the job", lambda: all(each.poll() is not None for each in self.processes), timeout_s)

    def tail(self) -> str:
        """Return the end of each process's output."""
        logs = sorted(self.folder.glob("*.log"))
        return "\n".join(f"--- {log.name}\n{log.read_text(errors='replace')[-1500:]}" for log in logs)

    def kill_all(self) -> None:
        for _ in range(5):  # a process may fork while the list is read
            members = self.members()
            for pid in members:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
            if not members:
                break
            time.sleep(0.02)
        for process in self.processes:
            process.wait(timeout=10)
            if process.stdin is not None:
                with contextlib.suppress(BrokenPipeError):  # the process exited with unread commands
                    process.stdin.close()

    def members(self) -> list[int]:
        mark = self.mark.encode()
        found: list[int] = []
        for entry in os.scandir("/proc"):
            try:
                if entry.name.isdecimal() and mark in Path(entry.path, "environ").read_bytes():
                    found.append(int(entry.name))
            except OSError:
                continue  # the process has exited or belongs to another user
        return found

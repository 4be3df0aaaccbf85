"""Fixtures for the tests of process supervision. Each test must leave no child and no descriptor behind."""

import ctypes
import os
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from perdure.worker_runtime.agent.processes.rank_process import RankProcess
from perdure.worker_runtime.agent.processes.reaper import PR_SET_CHILD_SUBREAPER, become_subreaper, children, reaper
from perdure.worker_runtime.agent.processes.tree import descendants, kill_all, list_processes, read_entry

from ...warm import end_templates


@pytest.fixture(scope="module", autouse=True)
def subreaper() -> Iterator[None]:
    """Be a subreaper only during these tests, because other tests do not reap orphans."""
    end_templates()
    become_subreaper()
    # The reaper restores this handler. Python reports an error if a late signal finds no handler of its own.
    earlier = signal.signal(signal.SIGCHLD, lambda *_: None)
    yield
    signal.signal(signal.SIGCHLD, earlier)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0), 0, 0, 0)


@pytest.fixture
def env() -> dict[str, str]:
    """A rank's environment, with a token of this test's own."""
    return {**os.environ, "PERDURE_TOKEN": secrets.token_hex(8), "PYTHONDONTWRITEBYTECODE": "1"}


HELLO = """
import os, socket
sock = socket.socket(fileno=int(os.environ["PERDURE_RANK_FD"]))
def say(text): sock.send(str(text).encode())
"""


@pytest.fixture
def python(tmp_path: Path) -> Callable[[str], list[str]]:
    """A command that runs this source, quickly; the source may `say` something to its agent."""

    def command(source: str) -> list[str]:
        path = tmp_path / f"{secrets.token_hex(4)}.py"
        path.write_text(HELLO + source)
        return [sys.executable, "-S", str(path)]

    return command


async def _until(condition: Callable[[], bool], within_s: float = 60.0) -> None:
    with trio.fail_after(within_s):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.002)


@pytest.fixture
def line_from() -> Callable[[RankProcess], Awaitable[str]]:
    """Return the rank's next message."""

    async def line(process: RankProcess) -> str:
        await trio.lowlevel.wait_readable(process.sock)
        return process.sock.recv(65536).decode()

    return line


@pytest.fixture
def until() -> Callable[[Callable[[], bool]], Awaitable[None]]:
    """Return a function that polls for a condition that has no notification."""
    return _until


def open_files() -> set[str]:
    """Numbers of descriptors, without that of the listing itself, which is another one each time."""
    return {fd for fd in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{fd}")}


@pytest.fixture
def run() -> Iterator[Callable[..., Any]]:
    """Runs an async function beside the reaper, for 100 s at most, and checks that it left nothing."""

    def runner(function: Callable[[], Awaitable[Any]], clock: trio.abc.Clock | None = None) -> Any:
        async def main() -> Any:
            with trio.fail_after(100):
                async with trio.open_nursery() as nursery:
                    await nursery.start(reaper)
                    result = await function()
                    await _until(lambda: children() == [])  # The reaper is about to reap the last orphans.
                    nursery.cancel_scope.cancel()
            # trio closes its wakeup socket before it does this, and a late SIGCHLD would be written there.
            signal.set_wakeup_fd(-1)
            return result

        before = open_files()
        result = trio.run(main, clock=clock)
        # The thread that watched for a death may still be reading in /proc; a real leak persists.
        end = time.monotonic() + 10.0
        while (left := open_files() - before) and time.monotonic() < end:
            time.sleep(0.002)
        assert not left
        return result

    yield runner
    left = children()
    kill_all(
        lambda: [entry for pid in descendants(list_processes(), os.getpid()) if (entry := read_entry(pid)) is not None]
    )
    while children():  # So that one failure does not become those of the tests after it.
        os.wait()
    assert left == []

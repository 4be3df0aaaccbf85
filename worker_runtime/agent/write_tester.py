"""Answers the controller's `WriteTest`; see `policies/moves/unwritable_nodes.py`.

The agent makes the test, because a job in which only Megatron writes checkpoints has no checkpoint daemon.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio
from msgspec.structs import replace

from ...checkpoint_io.format.names import TRACKER
from ...checkpoint_io.storage.location import location_of, storage
from ...protocol.blocking import run_abandonable
from ...protocol.checkpoints import WriteTest, WriteTestResult
from ...protocol.host.directory_trial import TRIAL_S, Problem
from ...protocol.host.files import FULL, remove_file
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.notes import described
from ...protocol.host.text import USER_TEXT_LIMIT, clean, shortened

MARKER_POLL_S = 0.1
THREADS = 4
"""The maximum number of testing threads, including abandoned ones that a hung file system keeps alive."""


class WriteTester:
    """Runs each test once, in a thread. `deliver` sends a result to the controller."""

    def __init__(self, node: str, deliver: Callable[[WriteTestResult], None]) -> None:
        self._node = node
        self._deliver = deliver
        self._ordered: WriteTest | None = None
        self._withdrawn = trio.Event()
        self._threads = trio.CapacityLimiter(THREADS)

    def order(self, test: WriteTest | None, nursery: trio.Nursery) -> None:
        if test == self._ordered:
            return
        self._ordered = test
        self._withdrawn.set()
        self._withdrawn = trio.Event()
        if test is not None:
            nursery.start_soon(self._run, test, self._withdrawn)

    async def _compare(self, test: WriteTest, marker: str, withdrawn: trio.Event) -> None:
        """Answer a test with a marker. Its creator removes it once all nodes have answered."""
        path = os.path.join(test.directory, marker)
        result = WriteTestResult(test.number, self._node)
        with trio.move_on_after(TRIAL_S):
            marked_by = await run_abandonable(_mark, path, self._node, limiter=self._threads)
            # `iter_N` is no evidence, because Megatron writes uncommitted shards there.
            has_checkpoint = await run_abandonable(os.path.exists, Path(test.directory, TRACKER), limiter=self._threads)
            result = replace(result, marked_by=marked_by, has_checkpoint=has_checkpoint)
        self._deliver(result)
        if result.marked_by == self._node:
            await withdrawn.wait()
            await run_abandonable(remove_file, Path(path), limiter=self._threads)

    async def _run(self, test: WriteTest, withdrawn: trio.Event) -> None:
        why: str | None = f"{test.directory} has not answered for {TRIAL_S:g} s"
        with trio.move_on_after(TRIAL_S):
            why = await run_abandonable(_check, test.directory, limiter=self._threads)
        if why is None and test.marker is not None and _is_mounted(test.directory):
            await self._compare(test, test.marker, withdrawn)
            return
        if why is None:
            self._deliver(WriteTestResult(test.number, self._node))
            return
        is_full = isinstance(why, Problem) and why.error is not None and why.error.errno in FULL
        self._deliver(WriteTestResult(test.number, self._node, shortened(clean(str(why)), USER_TEXT_LIMIT), is_full))


def _mark(path: str, node: str) -> str | None:
    """Create the marker unless it exists, and return the node that has created it, or None after an error."""
    try:
        with suppress(FileExistsError), open(path, "x") as file:
            file.write(f"{node}\n")
        deadline = time.monotonic() + TRIAL_S
        while time.monotonic() < deadline:
            content = read_limited(Path(path)).decode(errors="replace")
            if content.endswith("\n"):
                return content.removesuffix("\n")
            time.sleep(MARKER_POLL_S)  # its creator is still writing it
    except OSError:
        return None
    return None


def _is_mounted(directory: str) -> bool:
    """Whether the nodes reach the directory through a mount, which may differ between them."""
    return storage(location_of(directory)).mounted_path() is not None


def _check(directory: str) -> str | None:
    try:
        return storage(location_of(directory)).check(commits=False)
    except Exception as error:  # such as a URL that only Megatron supports, which must not end the agent
        return described(error)

"""Answers the controller's `WriteTest`; see `controller/core/phases/unwritable_nodes.py`.

The agent makes the test, because a job in which only Megatron writes checkpoints has no checkpoint daemon.
"""

from collections.abc import Callable

import trio

from ...checkpoint_io.storage.location import location_of, storage
from ...protocol.blocking import run_abandonable
from ...protocol.checkpoints import WriteTest, WriteTestResult
from ...protocol.host.directory_trial import TRIAL_S, Problem
from ...protocol.host.files import FULL
from ...protocol.host.notes import described
from ...protocol.host.text import USER_TEXT_LIMIT, clean, shortened

THREADS = 4
"""The maximum number of testing threads, including abandoned ones that a hung file system keeps alive."""


class WriteTester:
    """Runs each test once, in a thread. `deliver` sends a result to the controller."""

    def __init__(self, node: str, deliver: Callable[[WriteTestResult], None]) -> None:
        self._node = node
        self._deliver = deliver
        self._ordered: WriteTest | None = None
        self._threads = trio.CapacityLimiter(THREADS)

    def order(self, test: WriteTest | None, nursery: trio.Nursery) -> None:
        if test is not None and test != self._ordered:
            nursery.start_soon(self._run, test)
        self._ordered = test

    async def _run(self, test: WriteTest) -> None:
        why: str | None = f"{test.directory} has not answered for {TRIAL_S:g} s"
        with trio.move_on_after(TRIAL_S):
            why = await run_abandonable(_check, test.directory, limiter=self._threads)
        if why is None:
            self._deliver(WriteTestResult(test.number, self._node))
            return
        is_full = isinstance(why, Problem) and why.error is not None and why.error.errno in FULL
        self._deliver(WriteTestResult(test.number, self._node, shortened(clean(str(why)), USER_TEXT_LIMIT), is_full))


def _check(directory: str) -> str | None:
    try:
        return storage(location_of(directory)).check(commits=False)
    except Exception as error:  # such as a URL that only Megatron supports, which must not end the agent
        return described(error)

"""A dying rank is detected long before its exit is visible."""

import os
import select
import signal
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes import rank_process as processes
from perdure.worker_runtime.agent.processes.rank_process import (
    RankProcess,
    finish,
    spawn,
    wait_exit,
)
from perdure.worker_runtime.agent.processes.tree import is_exiting

Run = Callable[[Callable[[], Any]], Any]
Python = Callable[[str], list[str]]
Line = Callable[[RankProcess], Awaitable[str]]
SLOT = Slot("n0/3")


BREATH = """
import site, sys, time
site.main()  # The command leaves it out.
from perdure.worker_runtime.shared import death_watch
assert death_watch.hold(int(os.environ["PERDURE_BEAT_FD"]))
if os.fork() == 0: os._exit(0)  # The death of a child is not the rank's.
os.wait()
"""


async def by_looking(process: RankProcess) -> None:
    while not is_exiting(process.pid):
        await trio.lowlevel.checkpoint()


async def by_being_woken(process: RankProcess) -> None:
    await process.dying.wait()


@pytest.mark.parametrize("notice", [by_looking, by_being_woken])
def test_dying_is_known_before_death(
    run: Run, env: dict[str, str], python: Python, line_from: Line, notice: Callable[[RankProcess], Awaitable[None]]
) -> None:
    """Socket and pidfd tell only when the memory is torn down. This process may be held up for as long; but what
    leaned on them could not be first even once."""
    source = BREATH + "b = b'x' * (400 << 20)\nsay('up')\ntime.sleep(60)"

    async def is_first() -> bool:
        process = await spawn(python(source), SLOT, 1, env)
        await line_from(process)
        assert not process.is_exiting()
        assert not process.dying.is_set()
        os.kill(process.pid, signal.SIGKILL)
        await notice(process)
        reported, _, _ = select.select([process.pidfd, process.sock], [], [], 0)
        assert await wait_exit(process) == -9
        await finish(process, 0)
        return not reported

    assert any(run(is_first) for _ in range(10))


def test_exec_is_not_death(
    run: Run, env: dict[str, str], python: Python, monkeypatch: pytest.MonkeyPatch, line_from: Line
) -> None:
    monkeypatch.setattr(processes, "DYING_WAIT_S", 0.05)
    source = BREATH + "say('up'); os.execv('/bin/sleep', ['sleep', '60'])"

    async def main() -> None:
        process = await spawn(python(source), SLOT, 1, env)
        await line_from(process)
        with trio.move_on_after(0.3):
            await process.dying.wait()
        assert not process.dying.is_set()
        await finish(process, 0)

    run(main)


def test_a_process_that_dumps_core_counts_as_exiting(run: Run, env: dict[str, str]) -> None:
    async def main() -> None:
        process = await spawn(["/bin/sh", "-c", "ulimit -c 0; kill -ABRT $$"], SLOT, 1, env)
        assert await wait_exit(process) == -signal.SIGABRT
        assert process.is_exiting()
        assert is_exiting(process.pid)  # A zombie.
        await finish(process, 0)
        assert is_exiting(process.pid)  # Nobody.

    run(main)

"""Fault injection into real processes, which are restored afterwards."""

import resource
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from perdure.protocol.control.chaos import ChaosKind, PlannedFault
from perdure.protocol.names import Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.chaos import WRITER, InjectionError, flip_bit, inject_into_rank
from perdure.worker_runtime.agent.processes.rank_process import RankProcess, finish, spawn, wait_exit

Run = Callable[[Callable[[], Any]], Any]
Python = Callable[[str], list[str]]
Line = Callable[[RankProcess], Awaitable[str]]
Until = Callable[[Callable[[], bool]], Awaitable[None]]

LASTS_S = 45.0
"""Longer than any stall, so that a fault ends when the test moves the clock."""
SLEEPS = "import time; say('ready'); time.sleep(100)"
HAS_A_WRITER = f"""
import subprocess, sys, time
source = "import time; print(flush=True); time.sleep(100)"
child = subprocess.Popen([sys.executable, "-S", "-c", source, "{WRITER}.process"], stdout=subprocess.PIPE)
child.stdout.readline()  # Popen returns before /proc shows the command line
say(child.pid)
time.sleep(100)
"""


def stands_still(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@pytest.mark.parametrize(
    ("kind", "source"),
    [(ChaosKind.SLOW_RANK, SLEEPS), (ChaosKind.DISK_FROZEN, HAS_A_WRITER)],
    ids=lambda v: str(v)[:12],
)
def test_a_stopped_process_is_continued_afterwards(
    run: Run, env: dict[str, str], python: Python, line_from: Line, until: Until, kind: ChaosKind, source: str
) -> None:
    clock = trio.testing.MockClock(rate=1.0)

    async def main() -> None:
        process = await spawn(python(source), Slot("n0/0"), 1, env)
        said = await line_from(process)
        pid = int(said) if said.isdigit() else process.pid
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_into_rank, PlannedFault(1, kind, lasts_s=LASTS_S), process)
            await until(lambda: stands_still(pid))
            clock.jump(LASTS_S)
        await until(lambda: not stands_still(pid))
        await finish(process, 0.1)

    run(main, clock)


def test_a_full_disk_is_a_temporary_file_size_limit_of_the_writer(
    run: Run, env: dict[str, str], python: Python, line_from: Line, until: Until
) -> None:
    clock = trio.testing.MockClock(rate=1.0)

    async def main() -> None:
        process = await spawn(python(HAS_A_WRITER), Slot("n0/0"), 1, env)
        pid = int(await line_from(process))
        before = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_into_rank, PlannedFault(1, ChaosKind.DISK_FULL, lasts_s=LASTS_S), process)
            await until(lambda: resource.prlimit(pid, resource.RLIMIT_FSIZE)[0] == 0)
            clock.jump(LASTS_S)
        assert resource.prlimit(pid, resource.RLIMIT_FSIZE) == before
        await finish(process, 0.1)

    run(main, clock)


def test_injection_fails_for_a_rank_without_a_writer(
    run: Run, env: dict[str, str], python: Python, line_from: Line
) -> None:
    async def main() -> None:
        process = await spawn(python(SLEEPS), Slot("n0/0"), 1, env)
        await line_from(process)
        with pytest.raises(InjectionError, match="n0/0 has no writer process yet"):
            await inject_into_rank(PlannedFault(1, ChaosKind.DISK_FULL), process)
        await inject_into_rank(PlannedFault(2, ChaosKind.SIGKILL), process)
        assert await wait_exit(process) == -signal.SIGKILL
        await finish(process, 0.1)

    run(main)


def test_one_bit_of_the_newest_checkpoint_is_flipped(tmp_path: Path) -> None:
    settings = Settings(save=str(tmp_path))
    with pytest.raises(InjectionError, match="no complete checkpoint"):
        flip_bit(settings, "n0", 5)
    names = ("iter_0000010", "iter_0000020", "saving_0000030.1-0", "bad_0000040.1-0")
    for name in names:
        (tmp_path / name).mkdir()
        (tmp_path / name / "__0_0.distcp").write_bytes(bytes(1000))
    said = flip_bit(settings, "n0", 12345)
    contents = [(tmp_path / name / "__0_0.distcp").read_bytes() for name in names]
    assert [sum(byte.bit_count() for byte in content) for content in contents] == [0, 1, 0, 0]
    assert "iter_0000020" in said

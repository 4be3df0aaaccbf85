"""Starting, waiting for and killing real rank processes."""

import gc
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from perdure.protocol.checkpoints import RANK_IS_DYING
from perdure.protocol.host.process_id import is_alive
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes import rank_process as processes
from perdure.worker_runtime.agent.processes.rank_process import (
    KILLED,
    TERMINATED,
    RankProcess,
    SpawnError,
    finish,
    kill,
    kill_tree_now,
    spawn,
    wait_exit,
)
from perdure.worker_runtime.agent.processes.reaper import register_child, release_child
from perdure.worker_runtime.agent.processes.tree import is_living, read_entry

Run = Callable[[Callable[[], Any]], Any]
Python = Callable[[str], list[str]]
Line = Callable[[RankProcess], Awaitable[str]]
Until = Callable[[Callable[[], bool]], Awaitable[None]]
SLOT = Slot("n0/3")


def test_every_exit_code_and_signal_is_reported(run: Run, env: dict[str, str]) -> None:
    async def one(script: str, wanted: int, limit: trio.CapacityLimiter) -> None:
        async with limit:
            process = await spawn(["/bin/sh", "-c", script], Slot(f"n0/{wanted}"), 1, env)
            assert await wait_exit(process) == wanted
            assert await wait_exit(process) == wanted
            assert await finish(process, 0.1) == TERMINATED
            assert process.code == wanted

    async def main() -> None:
        limit = trio.CapacityLimiter(8)
        async with trio.open_nursery() as nursery:
            for code in range(0, 256, 5):
                nursery.start_soon(one, f"exit {code}", code, limit)
            for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGSEGV, signal.SIGABRT, signal.SIGHUP):
                nursery.start_soon(one, f"ulimit -c 0; kill -{int(number)} $$", -number, limit)

    run(main)


ALLOW_TRACING = """
import ctypes
PR_SET_PTRACER = 0x59616D61
ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_long(-1), 0, 0, 0)
say("ready")
sock.recv(1)
"""
TRACER = """
import ctypes, sys
PTRACE_SEIZE = 0x4206
print(ctypes.CDLL(None).ptrace(PTRACE_SEIZE, int(sys.argv[1]), None, None), flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("end", "code"), [("os._exit(3)", 3), ("os.kill(os.getpid(), 9)", -9)])
def test_a_debugger_does_not_hide_the_exit_code(run, env, python, line_from, end, code):
    async def main():
        process = await spawn(python(ALLOW_TRACING + end), SLOT, 1, env)
        await line_from(process)
        command = [sys.executable, "-S", "-c", TRACER, str(process.pid)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tracer:  # noqa: ASYNC220
            register_child(tracer.pid)
            assert tracer.stdout.readline() == b"0\n"
            process.sock.send(b"x")
            assert await wait_exit(process) == code
        release_child(tracer.pid)
        await finish(process, 0.1)

    run(main)


def test_a_status_that_proc_does_not_show_is_not_taken_for_success(run, env, python, monkeypatch):
    monkeypatch.setattr(processes, "zombie_exit_code", lambda *_: 0)  # as for a traced process of another user

    async def main():
        process = await spawn(python("os._exit(3)"), SLOT, 1, env)
        assert await wait_exit(process) == 3
        await finish(process, 0.1)

    run(main)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (None, "not on PATH"),
        ("missing", "no such program"),
        ("plain", "not executable"),
        ("text", "interpreter"),
    ],
)
def test_a_command_that_cannot_start_is_one_clear_error(
    run: Run, env: dict[str, str], tmp_path: Path, make: str | None, words: str
) -> None:
    program = tmp_path / "program"
    if make in ("plain", "text"):
        program.write_text("no script")
        program.chmod(0o755 if make == "text" else 0o644)

    async def main() -> None:
        with pytest.raises(SpawnError, match=words) as caught:
            await spawn([str(program) if make else "no-such-program"], SLOT, 1, env)
        assert SLOT in str(caught.value)

    run(main)


def test_a_rank_without_token_is_refused(run: Run) -> None:
    async def main() -> None:
        with pytest.raises(ValueError, match="PERDURE_TOKEN"):
            await spawn(["true"], SLOT, 1, {})

    run(main)


def test_what_a_rank_inherits(run: Run, env: dict[str, str], python: Python, line_from: Line) -> None:
    source = """
links = ["/proc/self/fd/" + fd for fd in os.listdir("/proc/self/fd")]
names = {os.path.basename(link): os.readlink(link) for link in links if os.path.exists(link)}
page = os.environ["PERDURE_BEAT_FD"]
extra = set(names) - {"0", "1", "2", page, str(sock.fileno())}
say((os.getsid(0) == os.getpid(), names["0"], "memfd" in names[page], sorted(extra), os.environ["PERDURE_SLOT"],
     os.environ["PERDURE_GENERATION"]))
"""

    async def main() -> None:
        leak = os.open("/dev/null", os.O_RDONLY)
        process = await spawn(python(source), SLOT, 4, env)
        os.close(leak)
        reported = await line_from(process)
        assert reported == str((True, "/dev/null", True, [], "n0/3", "4"))
        assert await wait_exit(process) == 0
        assert process.sock.recv(10) == b""
        assert not is_alive(process.identity)
        await finish(process, 0)

    run(main)


FAMILY = """
import signal, time
def child(own_session, orphan, deaf):
    if os.fork() == 0:
        if own_session: os.setsid()
        if orphan and os.fork(): os._exit(0)
        if deaf: signal.signal(signal.SIGTERM, signal.SIG_IGN)
        say(os.getpid())
        time.sleep(60)
        os._exit(0)
child(False, False, False)
child(True, False, True)
child(True, True, False)
child(True, True, True)
"""


@pytest.mark.parametrize("end", ["exits", "killed", "lives"])
def test_the_whole_process_tree_is_killed(
    run: Run, env: dict[str, str], python: Python, end: str, line_from: Line
) -> None:
    """Covers children in the same session, children and orphans in their own, and ones that ignore SIGTERM."""
    source = FAMILY + ("say('done')\n" if end == "exits" else "say('done'); time.sleep(60)\n")

    async def main() -> None:
        process = await spawn(python(source), SLOT, 1, env)
        reported = [await line_from(process) for _ in range(5)]
        keys = [e.key for pid in reported if pid != "done" and (e := read_entry(int(pid))) is not None]
        assert len(keys) == 4
        if end == "lives":
            assert await kill(process, 0.1) == KILLED
            assert await wait_exit(process) == -signal.SIGTERM
        else:
            if end == "killed":
                os.kill(process.pid, signal.SIGKILL)
            assert await wait_exit(process) == (0 if end == "exits" else -9)
            assert sum(is_living(key) for key in keys) == 4
        result = await finish(process, 0.1)
        assert result == (TERMINATED if end == "lives" else KILLED)
        assert not any(is_living(key) for key in keys)

    run(main)


FUGITIVE = """
import os, time
# Always on the move: the process that a scan finds is soon gone, and its child lives. Bounded, in case nobody stops it.
for _ in range(5000):
    if os.fork(): os._exit(0)
    if os.fork() == 0: time.sleep(20); os._exit(0)
"""


def test_a_fork_bomb_is_stopped(run: Run, env: dict[str, str], python: Python) -> None:
    async def main() -> None:
        process = await spawn(python(FUGITIVE), SLOT, 1, env)
        assert await wait_exit(process) == 0
        assert await kill_tree_now(process) == KILLED
        assert process.family() == []
        await finish(process, 0)

    run(main)


def test_another_rank_and_another_generation_are_left_alone(
    run: Run, env: dict[str, str], python: Python, until: Until, line_from: Line
) -> None:
    async def main() -> None:
        ranks = [
            await spawn(python(FAMILY + "time.sleep(60)"), slot, generation, env)
            for slot, generation in ((SLOT, 1), (SLOT, 2), (Slot("n0/4"), 1))
        ]
        for process in ranks:
            for _ in range(4):
                await line_from(process)
        await until(lambda: [len(process.family()) for process in ranks] == [5, 5, 5])
        assert await kill_tree_now(ranks[0]) == KILLED
        assert [len(process.family()) for process in ranks] == [0, 5, 5]
        for process in ranks:
            await finish(process, 0)

    run(main)


def test_a_stopped_rank_runs_its_handler_first(run: Run, env: dict[str, str], python: Python, line_from: Line) -> None:
    source = "import signal, time\nsignal.signal(signal.SIGTERM, lambda *_: os._exit(44))\nsay('up')\ntime.sleep(60)"

    async def main() -> None:
        process = await spawn(python(source), SLOT, 1, env)
        await line_from(process)
        os.kill(process.pid, signal.SIGSTOP)
        assert await kill(process, 5.0) == TERMINATED
        assert await wait_exit(process) == 44
        await finish(process, 0)

    run(main)


def test_a_cancelled_kill_kills_at_once(
    run: Run, env: dict[str, str], python: Python, until: Until, line_from: Line
) -> None:
    async def main() -> None:
        process = await spawn(python(FAMILY + "time.sleep(60)"), SLOT, 1, env)
        for _ in range(4):
            await line_from(process)
        with trio.move_on_after(0.05):
            await kill(process, 30.0)
        await until(lambda: process.family() == [])
        with trio.move_on_after(0):
            await finish(process, 1.0)
        assert process.finished

    run(main)


def test_a_cancelled_wait_loses_nothing(run: Run, env: dict[str, str], python: Python, line_from: Line) -> None:
    source = "os.write(2, b'one\\n'); say('up'); sock.recv(10); os.write(2, b'two\\n'); os._exit(5)"

    async def main() -> None:
        process = await spawn(python(source), SLOT, 1, env)
        await line_from(process)
        with trio.move_on_after(0.05):
            await wait_exit(process)
        process.sock.send(b"go")
        assert await wait_exit(process) == 5
        assert process.stderr.text() == "one\ntwo"
        await finish(process, 0)

    run(main)


def test_thirty_restarts_leak_nothing(run: Run, env: dict[str, str]) -> None:
    async def main() -> None:
        gc.collect()  # or it may close what earlier tests left, between the two counts
        before = len(os.listdir("/proc/self/fd"))
        for generation in range(30):
            process = await spawn(["/bin/sh", "-c", "sleep 60 & sleep 60"], SLOT, generation, env)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_exit, process)
                await kill(process, 0.2 if generation % 2 else 0)
            assert process.code in (-15, -9)
            await finish(process, 0)
        assert len(os.listdir("/proc/self/fd")) == before

    run(main)


def test_a_host_out_of_descriptors_leaks_none(run: Run, env: dict[str, str]) -> None:
    async def main() -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        used = len(os.listdir("/proc/self/fd"))
        try:
            for spare in range(12):
                resource.setrlimit(resource.RLIMIT_NOFILE, (used + spare, hard))
                try:
                    process = await spawn(["sleep", "60"], SLOT, 1, env)
                except (OSError, SpawnError):
                    continue
                await finish(process, 0)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    run(main)


def test_an_unkillable_process_is_reported(run: Run, env: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """No test process can survive SIGKILL, so the test withholds the signal."""
    monkeypatch.setattr(processes, "KILL_WAIT_S", 0.1)

    async def main() -> None:
        process = await spawn(["sleep", "60"], SLOT, 1, env)
        with monkeypatch.context() as patch:
            patch.setattr(processes, "kill_all", lambda find, _: [entry.key for entry in find()])
            assert await kill_tree_now(process) == processes.UNKILLABLE
        await finish(process, 0)

    run(main)


def test_proc_is_not_scanned_if_a_dead_rank_left_no_orphans(
    run: Run, env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "family", lambda *_: pytest.fail("all processes were looked at"))

    async def main() -> None:
        process = await spawn(["/bin/true"], SLOT, 1, env)
        await wait_exit(process)
        assert await finish(process, 0.1) == TERMINATED

    run(main)


def test_only_a_writer_that_is_the_child_of_the_rank_is_notified_of_its_death(run, env, python, line_from, monkeypatch):
    source = """
import time
child = os.fork()
if child:
    say(child)
time.sleep(1000)
"""

    async def main():
        process = await spawn(python(source), SLOT, 1, env)
        child = int(await line_from(process))
        sent = []
        with monkeypatch.context() as patch:
            patch.setattr(processes, "send", lambda key, number: sent.append((key[0], number)))
            for writer in (0, os.getpid(), child):
                patch.setattr(type(process.staged), "writer", writer)
                process.notify_writer()
        await kill(process, 0.1)
        await finish(process, 0.1)
        assert sent == [(child, RANK_IS_DYING)]

    run(main)


def test_a_child_that_cannot_be_watched_is_killed(run, env, monkeypatch):
    released = []

    def fail(pid):
        raise OSError("no descriptor")

    async def main():
        with pytest.raises(OSError, match="no descriptor"):
            await spawn(["/bin/sleep", "60"], SLOT, 1, env)
        (pid,) = released
        _, status = await trio.to_thread.run_sync(os.waitpid, pid, 0)
        release_child(pid)
        assert os.waitstatus_to_exitcode(status) == -signal.SIGKILL

    monkeypatch.setattr(processes, "pidfd_open", fail)
    monkeypatch.setattr(processes, "release_child", released.append)  # so that the reaper leaves it to this test
    run(main)

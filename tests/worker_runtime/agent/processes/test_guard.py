"""A killed agent leaves no process behind, and neither a clean exit nor a dead guard kills a rank."""

import errno
import os
import secrets
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from perdure.worker_runtime.agent.processes import guarding
from perdure.worker_runtime.agent.processes.guarding import keep_guard
from perdure.worker_runtime.agent.processes.reaper import children, reap_orphans
from perdure.worker_runtime.agent.processes.tree import marked

Run = Callable[[Callable[[], Any]], Any]
Until = Callable[[Callable[[], bool]], Awaitable[None]]

AGENT = textwrap.dedent(
    """
    import os, sys, trio
    from perdure.worker_runtime.agent.processes import guarding, rank_process as processes, reaper
    from perdure.worker_runtime.agent.processes.fork_server import ForkServer
    from perdure.worker_runtime.agent.processes.preload import Preload, PreloadStep
    RANK = '''
    import os, signal, socket, time
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if os.fork() == 0:
        os.setsid()
        if os.fork(): os._exit(0)
    else: os.wait()  # or the process in between may still be counted
    socket.socket(fileno=int(os.environ["PERDURE_RANK_FD"])).send(b"up")
    time.sleep(600)
    '''
    async def main():
        reaper.become_subreaper()
        env = {**os.environ, "PERDURE_TOKEN": sys.argv[1]}
        path = sys.argv[2]
        with open(path, "w") as file: file.write(RANK)
        async with trio.open_nursery() as nursery:
            await nursery.start(reaper.reaper)
            await nursery.start(guarding.keep_guard, sys.argv[1], print)
            server = ForkServer(env, print, Preload((PreloadStep("json"),)))
            nursery.start_soon(server.serve)
            await server.ready.wait()
            ranks = []  # a rank that is collected closes its socket
            for index, fork in enumerate((None, server)):
                rank = await processes.spawn([sys.executable, path], f"n0/{index}", 1, env, fork_server=fork)
                assert rank.forked == bool(fork)
                ranks.append(rank)
                messages = []
                while messages.count(b"up") < 2:  # a rank also reports its imports on this socket
                    await trio.lowlevel.wait_readable(rank.sock)
                    messages.append(rank.sock.recv(10))
                    assert messages[-1], "the rank has exited"
            print("up", flush=True)
            await trio.sleep_forever()
    """
)


def test_a_killed_agent_leaves_nothing(tmp_path: Path) -> None:
    token = secrets.token_hex(8)
    script = f"{AGENT}\ntrio.run(main)\n"
    command = [sys.executable, "-c", script, token, str(tmp_path / "rank.py")]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        assert agent.stdout.readline() == b"up\n"
        assert len(marked((f"PERDURE_TOKEN={token}".encode(),))) == 5  # Two ranks, their orphans, the fork server.
        agent.kill()
        killed = time.monotonic()
    while marked((f"PERDURE_TOKEN={token}".encode(),)):
        assert time.monotonic() - killed < 20.0
        time.sleep(0.01)
    while children():  # The guard, and what it killed: this test is their subreaper.
        assert time.monotonic() - killed < 30.0
        reap_orphans()


def test_after_a_clean_exit_the_guard_exits_without_killing(run: Run) -> None:
    token = secrets.token_hex(8)

    async def main() -> None:
        environment = {**os.environ, "PERDURE_TOKEN": token}
        with subprocess.Popen(["sleep", "60"], env=environment) as bystander:  # noqa: ASYNC220
            async with trio.open_nursery() as nursery:
                await nursery.start(keep_guard, token, print)
                assert len(children()) == 2
                nursery.cancel_scope.cancel()
            assert children() == [bystander.pid]
            assert bystander.poll() is None
            bystander.kill()

    run(main)


def test_an_agent_that_ends_by_an_error_leaves_its_ranks_to_the_guard(run: Run, until: Until) -> None:
    token = secrets.token_hex(8)

    async def main() -> None:
        environment = {**os.environ, "PERDURE_TOKEN": token}
        stubborn = [sys.executable, "-c", "import signal, time; signal.signal(15, signal.SIG_IGN); time.sleep(600)"]
        with subprocess.Popen(stubborn, env=environment):  # noqa: ASYNC220
            async with trio.open_nursery() as nursery:
                await nursery.start(keep_guard, token, print, lambda: False)
                nursery.cancel_scope.cancel()
            await until(lambda: not marked((f"PERDURE_TOKEN={token}".encode(),)))

    run(main)


def test_a_guard_that_cannot_run_is_not_started_for_ever(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guarding, "BOOT", "raise SystemExit(1)")
    monkeypatch.setattr(guarding, "RESTART_PAUSE_S", 0.0)
    paused = trio.Event()
    seen: list[float] = []

    async def sleep(seconds: float) -> None:
        seen.append(seconds)
        if seconds:
            paused.set()
            await trio.sleep_forever()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            monkeypatch.setattr(guarding.trio, "sleep", sleep)
            await nursery.start(keep_guard, "x", lambda text: None)
            await paused.wait()
            nursery.cancel_scope.cancel()

    run(main)
    assert seen[:-1] == [0.0] * guarding.RESTARTS
    assert seen[-1] == pytest.approx(guarding.FIRST_PAUSE_S, abs=1.0)


def test_a_python_that_needs_a_library_path_has_a_guard_too(
    run: Run, until: Until, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/where/python/is")

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(keep_guard, "x", print)
            (pid,) = children()
            environ = Path(f"/proc/{pid}/environ")
            await until(lambda: environ.read_bytes() != b"")  # Until it is past exec.
            assert environ.read_bytes() == b"LD_LIBRARY_PATH=/where/python/is\0"
            nursery.cancel_scope.cancel()

    run(main)


def test_a_killed_guard_is_replaced(run: Run, until: Until) -> None:
    lines: list[str] = []

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(keep_guard, "x", lines.append)
            (first,) = children()
            os.kill(first, signal.SIGKILL)
            await until(lambda: children() not in ([first], []))
            nursery.cancel_scope.cancel()

    run(main)
    assert len(lines) == 1
    assert "died" in lines[0]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root sees what a process waits for")
def test_the_guard_is_small(run: Run, until: Until) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(keep_guard, "x", print)
            (pid,) = children()
            proc = Path("/proc", str(pid))
            # Until it waits for its pipe.
            await until(lambda: "read" in (proc / "wchan").read_text())
            pages = int((proc / "statm").read_text().split()[1])
            assert pages * os.sysconf("SC_PAGE_SIZE") < 16 << 20
            nursery.cancel_scope.cancel()

    run(main)


def test_an_agent_without_a_free_descriptor_goes_on_without_a_guard(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []

    def refuse() -> tuple[int, int]:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    async def main() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(os, "pipe", refuse)
            async with trio.open_nursery() as nursery:
                await nursery.start(keep_guard, secrets.token_hex(8), said.append)

    run(main)
    assert len(said) == 1
    assert "cannot start the guard" in said[0]

"""A held fork becomes the rank of its slot, and its loss costs only time."""

import os
import signal
import sys
from contextlib import asynccontextmanager

import pytest
import trio

from perdure.worker_runtime.agent.processes import fork_server
from perdure.worker_runtime.agent.processes.fork_server import ForkServer
from perdure.worker_runtime.agent.processes.preload import Preload, PreloadStep
from perdure.worker_runtime.agent.processes.reaper import children

from .exits import SLOT, end_of

SCRIPT = """
import os, sys
pid = os.getpid()
print(pid, os.environ.get("RANK"), len(os.listdir("/proc/self/fd")), os.getsid(0) == pid, file=sys.stderr)
"""


@asynccontextmanager
async def holding(env, folder):
    """Yield a fork server that must log nothing, and the pid of its successor."""
    logged = []
    server = ForkServer(env, logged.append, Preload((PreloadStep("json"),)), str(folder))
    async with trio.open_nursery() as serving:
        serving.start_soon(server.serve)
        await server.ready.wait()
        async with trio.open_nursery() as nursery:
            await nursery.start(server.hold_successor, SLOT)
            (pid,) = set(children()) - {server.pid}
            yield server, pid
            serving.cancel_scope.cancel()
    assert logged == []


async def start_rank(server, env, folder):
    """Return the pid of the slot's next process, and what else it has printed."""
    (folder / "train.py").write_text(SCRIPT)
    code, text = await end_of([sys.executable, "train.py"], env, server)
    assert code == 0, text
    pid, *rest = text.split()
    return int(pid), rest


def test_a_successor_gets_its_script_and_environment_only_at_its_start(run, env, tmp_path):
    async def main():
        async with holding(env, tmp_path) as (server, held):
            env["RANK"] = "7"
            first, seen = await start_rank(server, env, tmp_path)
            second, expected = await start_rank(server, env, tmp_path)
            assert first == held != second
            assert seen == expected

    run(main)


@pytest.mark.parametrize("fate", ["killed", "frozen", "outdated"])
def test_the_server_stands_in_for_a_useless_successor(run, env, until, tmp_path, monkeypatch, fate):
    async def main():
        async with holding(env, tmp_path) as (server, held):
            if fate == "killed":
                os.kill(held, signal.SIGKILL)
            elif fate == "frozen":
                monkeypatch.setattr(fork_server, "SUCCESSOR_S", 0.01)
                os.kill(held, signal.SIGSTOP)
            else:
                server.extend(Preload((PreloadStep("csv"),)))
            pid, _ = await start_rank(server, env, tmp_path)
            assert pid != held
            await until(lambda: children() == [server.pid])

    run(main)


def test_a_discarded_successor_leaves_nothing(run, env, until, tmp_path):
    async def main():
        async with holding(env, tmp_path) as (server, held):
            async with trio.open_nursery() as nursery:
                await nursery.start(server.hold_successor, "n0/1")
                assert len(children()) == 3
                nursery.cancel_scope.cancel()
            await until(lambda: set(children()) == {server.pid, held})

    run(main)

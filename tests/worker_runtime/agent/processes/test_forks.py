"""One fork server follows the imports of the first processes, and is replaced only if that suits more slots."""

import sys
from contextlib import asynccontextmanager

import pytest
import trio

from perdure.protocol.frameworks import with_runner
from perdure.protocol.messages.agent_rank import Importing
from perdure.protocol.names import Slot
from perdure.protocol.optional.switches import Handler, reset_switches
from perdure.worker_runtime.agent.processes import forks as forks_module
from perdure.worker_runtime.agent.processes.forks import Forks
from perdure.worker_runtime.agent.processes.preload import OURS

from ....mentions import Mentions

FIRST, SECOND = Slot("n0/0"), Slot("n0/1")


@asynccontextmanager
async def following(env, log=print):
    forks = Forks(env, [sys.executable, "-m", "train"], log)
    async with trio.open_nursery() as nursery:
        forks.start(nursery, "auto")
        yield forks
        nursery.cancel_scope.cancel()


def serves(forks, slot, *modules):
    server = forks.server_for(slot)
    return server is not None and server.ready.is_set() and tuple(s.module for s in server.preload.steps) == modules


def test_the_server_imports_each_library_while_the_script_still_does(run, until, env, tmp_path):
    for name in ("first", "second"):
        (tmp_path / f"{name}.py").write_text("import os\nopen(__file__ + '.pid', 'a').write(f'{os.getpid()} ')")

    async def main():
        async with following(env | {"PYTHONPATH": str(tmp_path)}) as forks:
            forks.importing(FIRST, 1, Importing("first"))
            await until(lambda: serves(forks, FIRST, "first"), 30.0)
            forks.importing(FIRST, 2, Importing("first"))  # a restarted script with the same imports
            forks.importing(FIRST, 2, Importing("second"))
            await until(lambda: serves(forks, FIRST, "first", "second"), 30.0)
            pids = [(tmp_path / f"{name}.py.pid").read_text() for name in ("first", "second")]
            assert pids == [f"{forks.server_for(FIRST).pid} "] * 2

    run(main)


def test_after_a_reload_each_slot_starts_by_exec_and_a_new_server_follows(run, until, env):
    async def main():
        async with following(env) as forks:
            for slot in (FIRST, SECOND):
                forks.importing(slot, 1, Importing("json"))
            await until(lambda: serves(forks, FIRST, "json"), 30.0)
            forks.start_over(forks.environ)
            forks.importing(SECOND, 1, Importing("csv"))  # the earlier script has not exited yet
            assert forks.server_for(FIRST) is None
            forks.importing(FIRST, 2, Importing("decimal"))
            await until(lambda: serves(forks, FIRST, "decimal"), 30.0)
            assert forks.server_for(SECOND) is None

    run(main)


@pytest.mark.switches_off
@pytest.mark.parametrize("broken", ["forks.best_preload", "fork_server.start", "fork_server.BOOT"])
def test_a_failing_server_is_switched_off(run, until, env, monkeypatch, broken):
    failures = []
    reset_switches(Handler("agent n0", failures.append))
    # A string cannot be called, and as the server's program it exits at once.
    monkeypatch.setattr(f"{forks_module.__package__}.{broken}", "pass")

    async def main():
        async with following(env) as forks:
            forks.importing(FIRST, 1, Importing("json"))
            await until(lambda: failures, 60.0)
            assert forks.server_for(FIRST) is None

    run(main)
    assert [failure.part for failure in failures] == ["fork_server"]


def test_a_start_right_after_a_report_waits_for_that_import(run, env):
    async def main():
        async with following(env) as forks:
            for count, name in enumerate(("json", "csv"), 1):
                forks.importing(FIRST, 1, Importing(name))
                server = forks.server_for(FIRST)
                assert len(server.preload.steps) == count
                assert not server.ready.is_set()
                assert await server.wait_ready()

    run(main)


@pytest.mark.parametrize("end", ["reported", "an unmodified script is quiet", "a fork trains"])
def test_the_runtime_is_preloaded_once_the_imports_are_complete(run, until, env, monkeypatch, end):
    monkeypatch.setattr(forks_module, "SETTLED_S", 0.0)

    async def main():
        async with following(env) as forks:
            forks.importing(FIRST, 1, Importing("json"), is_unmodified="unmodified" in end)
            if end == "reported":
                forks.importing(FIRST, 1, Importing(""))
            if end == "a fork trains":
                await until(lambda: serves(forks, FIRST, "json"), 30.0)
                forks.on_step(FIRST, 2, is_fork=True)
            await until(lambda: serves(forks, FIRST, "json", *OURS), 60.0)

    run(main)


def test_a_differing_slot_uses_exec_until_another_server_suits_more_slots(run, until, env):
    lines = []
    one, two = (Importing("json", ((b"SEED", seed),)) for seed in (b"1", b"2"))

    async def main():
        async with following(env, lines.append) as forks:
            forks.importing(FIRST, 1, one)
            forks.importing(SECOND, 1, two)
            await until(lambda: serves(forks, FIRST, "json"), 30.0)
            first = forks.server_for(FIRST)
            assert forks.server_for(SECOND) is forks.server_for(SECOND) is None
            (line,) = lines
            assert "n0/1 starts without the fork server" in line
            assert "SEED" in line
            forks.importing(FIRST, 2, two)  # it was started by exec, and the script has changed
            await until(lambda: serves(forks, SECOND, "json"), 30.0)
            assert forks.server_for(FIRST) is forks.server_for(SECOND) is not first

    run(main)


def test_a_failure_before_the_first_step_is_not_held_against_forks_that_have_trained(run, until, env):
    async def main():
        async with following(env) as forks:
            forks.importing(FIRST, 1, Importing("json"))
            await until(lambda: serves(forks, FIRST, "json"), 30.0)
            forks.on_step(FIRST, 1, is_fork=False)
            forks.on_fork_failed(FIRST, 2)
            assert forks.server_for(FIRST) is None
            forks.on_step(SECOND, 2, is_fork=True)
            assert forks.server_for(FIRST) is not None

    run(main)


def test_an_exception_that_also_occurs_without_a_fork_is_not_held_against_forks(run, until, env):
    async def main():
        async with following(env) as forks:
            forks.importing(FIRST, 1, Importing("json"))
            await until(lambda: serves(forks, FIRST, "json"), 30.0)
            forks.on_step(FIRST, 1, is_fork=False)
            forks.on_exec_raised(FIRST, "RuntimeError: a bug")
            forks.on_fork_failed(FIRST, 2, "RuntimeError: a bug")
            assert forks.server_for(FIRST) is not None
            forks.on_fork_failed(FIRST, 3, "RuntimeError: another error")
            assert forks.server_for(FIRST) is None

    run(main)


MEGATRON = with_runner("megatron", [sys.executable], ["train.py"])
DONE = Importing("")


def imports_after(variable):
    return [Importing("torch"), Importing("megatron", ((b"CACHE", variable),)), DONE]


@pytest.mark.parametrize(
    ("command", "reports", "cause"),
    [
        (MEGATRON, [[Importing("megatron"), DONE]] * 2, "megatron keeps an open socket"),
        ([sys.executable, "-m", "train"], [[Importing("megatron"), DONE]], "megatron keeps an open socket"),
        (MEGATRON, [imports_after(b"0"), imports_after(b"1")], "different values of CACHE"),
        (MEGATRON, [[Importing("torch"), Importing("", cut="the script changed its CPU affinity")]], "CPU affinity"),
        (MEGATRON, [[Importing("json"), DONE]], "installed package"),
        (with_runner("megatron", [sys.executable, "-O"], ["train.py"]), [], f"{sys.executable} -O"),
    ],
    ids=["rejected", "without_the_option", "ranks_differ", "cut", "not_imported", "not_forkable"],
)
def test_the_job_is_told_once_why_its_framework_is_not_preloaded(run, until, env, tmp_path, command, reports, cause):
    (tmp_path / "megatron.py").write_text("import socket\nkept = socket.socket()")
    (tmp_path / "torch.py").touch()
    lines = []

    async def main():
        forks = Forks(env | {"PYTHONPATH": str(tmp_path)}, command, print, print, lines.append)
        async with trio.open_nursery() as nursery:
            for _ in range(2):  # each directive repeats the call
                forks.start(nursery, "auto")
            for slot, imports in zip((FIRST, SECOND), reports, strict=False):
                for report in imports:
                    forks.importing(slot, 1, report)
            await until(lambda: lines, 60.0)
            if server := forks.server_for(FIRST):
                await server.wait_ready()
            nursery.cancel_scope.cancel()

    run(main)
    assert lines == [Mentions("cannot preload Megatron", cause)]


@pytest.mark.parametrize("wanted", ["auto", None])
def test_no_line_for_another_rejected_library_or_without_preloading(run, until, env, tmp_path, wanted):
    (tmp_path / "megatron.py").touch()
    (tmp_path / "tracker.py").write_text("import socket\nkept = socket.socket()")
    lines = []

    async def main():
        forks = Forks(env | {"PYTHONPATH": str(tmp_path)}, MEGATRON, print, print, lines.append)
        async with trio.open_nursery() as nursery:
            forks.start(nursery, wanted)
            for report in (Importing("tracker"), Importing("megatron"), DONE):
                forks.importing(FIRST, 1, report)
            await until(lambda: forks.server_for(FIRST).ready.is_set(), 60.0)
            nursery.cancel_scope.cancel()

    run(main)
    assert not lines

"""The agent keeps its checkpoint daemon running, never blocks on it, and leaves none behind."""

import errno
import os
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace

from perdure.protocol.checkpoints import (
    CommitOrder,
    ControllerTerm,
    DaemonOrders,
    Prune,
    Replicate,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    ShardPlace,
    Sweep,
    Tier,
    UnusableDirectory,
)
from perdure.protocol.messages.agent_daemon import Begin, Order
from perdure.protocol.messages.controller_agent import InventoryPart, Unwritable
from perdure.protocol.names import AgentName
from perdure.protocol.run_files.keys import new_keys
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent import daemon_link
from perdure.worker_runtime.agent.container import Container
from perdure.worker_runtime.agent.daemon_link import DaemonLink, daemon_begin_message
from perdure.worker_runtime.agent.options import AgentOptions
from perdure.worker_runtime.agent.processes.reaper import children

Run = Callable[[Callable[[], Any]], Any]
Until = Callable[[Callable[[], bool]], Awaitable[None]]
SAVE = SaveId(100, 0xAB, 1)
NOTHING_THERE = CommitOrder(SAVE, 1, b"x")
"""An order that fails immediately, because the checkpoint does not exist."""


class Agent:
    """Records what the checkpoint daemon reports to its agent."""

    def __init__(self, env: dict[str, str], folder: Path) -> None:
        self.begin = Begin("n0", "127.0.0.1", str(folder / "s"), str(folder / "l"), 20.0, new_keys(), True)
        self.reports: list[SaveReport] = []
        self.found: list[str] = []
        self.unwritable: list[UnusableDirectory] = []
        self.lines: list[str] = []
        self.daemon = DaemonLink(env, self.deliver, lambda level, text: self.lines.append(text))

    def deliver(self, message: SaveReports | InventoryPart | Unwritable) -> None:
        match message:
            case SaveReports():
                self.reports.extend(message.reports)
            case InventoryPart():
                self.found.append(message.address)
            case Unwritable():
                self.unwritable.extend(message.directories)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[DaemonLink]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.daemon.serve, self.begin)
            yield self.daemon
            nursery.cancel_scope.cancel()


@pytest.fixture
def agent(env: dict[str, str], tmp_path: Path) -> Agent:
    (tmp_path / "s").mkdir()
    return Agent(env, tmp_path)


def test_orders_are_sent_and_results_are_forwarded(
    run: Run, agent: Agent, until: Until, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon_link, "EXIT_WAIT_S", 30.0)  # the daemon is niced, so it exits slowly on a busy machine
    monkeypatch.setattr(daemon_link, "FINISH_S", 60.0)

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            daemon.order(DaemonOrders(commit=(NOTHING_THERE,)))
            await until(
                lambda: (
                    [report.event for report in agent.reports] == [SaveEvent.COMMIT_FAILED] and len(agent.found) == 1
                )
            )
            assert agent.found[0].startswith("tcp://127.0.0.1:")
            daemon.begin_session()
            await until(lambda: len(agent.reports) == 2 and len(agent.found) == 2)
            started = trio.current_time()
            await daemon.finish()
            assert trio.current_time() - started < daemon_link.EXIT_WAIT_S
            await until(lambda: children() == [])

    run(main)
    assert not [line for line in agent.lines if "cannot publish" not in line]


def test_an_unwritable_directory_is_reported_first(run: Run, agent: Agent, until: Until) -> None:
    """A controller that returns with other settings gets a new daemon, which checks the directories again."""
    (Path(agent.begin.save or "") / "x").write_text("a file")
    bad = msgspec.structs.replace(agent.begin, save=f"{agent.begin.save}/x/y")
    good, agent.begin = agent.begin, bad

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: bool(agent.unwritable))
            former = daemon.pid
            daemon.change(good)
            await until(lambda: len(agent.found) == 1)
            assert daemon.pid != former
            await daemon.finish()

    run(main)
    assert agent.unwritable == [UnusableDirectory(Tier.DURABLE, f"cannot make {bad.save}: Not a directory")]
    assert not [line for line in agent.lines if "restarting it" in line]


def test_only_unfinished_checkpoints_are_deleted_at_the_end(run: Run, agent: Agent, until: Until) -> None:
    durable, local = Path(agent.begin.save or ""), Path(agent.begin.local or "") / "n0"
    for name in (
        "saving_0000001.7-0",
        "saving_0000002.7-0",
        "saving_0000003.6-0",
        "iter_0000004",
        "mine",
    ):
        (durable / name).mkdir()
    for name in ("iter_0000001.7-0", "iter_0000002.7-0", "iter_0000003.6-0"):
        (local / name).mkdir(parents=True)
    keep = (SaveId(2, 7, 0),)

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: len(agent.found) == 1)
            daemon.order(DaemonOrders(sweep=(Sweep(7, Tier.DURABLE, keep), Sweep(7, Tier.LOCAL, keep))))
            await daemon.finish()

    run(main)
    left = {path.name for path in durable.iterdir()}
    assert left == {"saving_0000002.7-0", "saving_0000003.6-0", "iter_0000004", "mine"}
    assert {path.name for path in local.iterdir()} == {"iter_0000002.7-0", "iter_0000003.6-0"}


def test_a_killed_daemon_is_replaced_and_gets_the_orders_again(run: Run, agent: Agent, until: Until) -> None:
    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            daemon.order(DaemonOrders(commit=(NOTHING_THERE,)))
            await until(lambda: len(agent.reports) == 1 and len(agent.found) == 1)
            os.kill(daemon.pid, signal.SIGKILL)
            await until(lambda: len(agent.reports) == 2 and len(agent.found) == 2)
            assert agent.found[0] == agent.found[-1], "ranks that are restoring know only that address"
            await daemon.finish()

    run(main)
    assert any("was killed by signal 9; restarting it" in line for line in agent.lines)


def test_an_agent_without_a_free_descriptor_goes_on_and_tries_again(
    run: Run, agent: Agent, until: Until, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = [OSError(errno.EMFILE, os.strerror(errno.EMFILE))]
    real = socket.socketpair

    def refuse_once(*arguments: int) -> tuple[socket.socket, socket.socket]:
        if refusals:
            raise refusals.pop()
        return real(*arguments)

    async def main() -> None:
        monkeypatch.setattr(socket, "socketpair", refuse_once)
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: len(agent.found) == 1)
            await daemon.finish()

    run(main)
    assert "Too many open files; restarting it" in agent.lines[0]


def test_every_order_fails_if_the_daemon_keeps_dying(run: Run, agent: Agent, until: Until, env: dict[str, str]) -> None:
    write = agent.lines.append
    agent.daemon = DaemonLink({**env, "PYTHONHOME": "/nowhere"}, agent.deliver, lambda level, text: write(text))
    copy = Replicate(SAVE, ShardPlace(3, "n1", "tcp://127.0.0.1:9"))

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            daemon.order(DaemonOrders(commit=(NOTHING_THERE,)))
            await until(lambda: len(agent.reports) == 1)
            daemon.order(DaemonOrders(commit=(NOTHING_THERE,), replicate=(copy,)))
            await until(lambda: len(agent.reports) == 2)
            await daemon.finish()

    run(main)
    assert [(report.event, report.rank, report.node) for report in agent.reports] == [
        (SaveEvent.COMMIT_FAILED, -1, ""),
        (SaveEvent.FAILED, 3, "n0"),
    ]
    assert len([line for line in agent.lines if "exited with code" in line]) == daemon_link.RESTARTS + 1


def test_a_stopped_daemon_does_not_block_the_agent(
    run: Run, agent: Agent, until: Until, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon_link, "FINISH_S", 0.3)
    monkeypatch.setattr(daemon_link, "EXIT_WAIT_S", 0.2)
    many = tuple(CommitOrder(SaveId(step, 1, 1), 1, b"x" * 16) for step in range(10_000))

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: len(agent.found) == 1)
            os.kill(daemon.pid, signal.SIGSTOP)
            for count in range(30):  # each is more than the socket holds; only the newest is kept
                daemon.order(DaemonOrders(commit=many[count:]))
                await trio.lowlevel.checkpoint()
            daemon.order(DaemonOrders(commit=(NOTHING_THERE,)))
            started = trio.current_time()
            await daemon.finish()
            assert trio.current_time() - started < 20

    run(main)
    assert agent.lines == [f"the checkpoint daemon did not exit in time; not committed: {SAVE}"]


def test_the_daemon_carries_the_agents_token(run: Run, agent: Agent, env: dict[str, str], until: Until) -> None:
    """The guard finds the daemon by this token if the agent is killed."""

    async def main() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: len(agent.found) == 1)
            environ = Path(f"/proc/{daemon.pid}/environ").read_bytes().split(b"\0")
            assert f"PERDURE_TOKEN={env['PERDURE_TOKEN']}".encode() in environ
            assert os.getsid(daemon.pid) == daemon.pid
            await daemon.finish()

    run(main)


def test_an_agent_without_checkpoints_has_no_daemon(run: Run, agent: Agent) -> None:
    async def main() -> None:
        agent.daemon.begin_session()
        await agent.daemon.finish()
        assert not agent.daemon.begun

    run(main)


def test_the_first_message_to_the_daemon(tmp_path: Path) -> None:
    options = AgentOptions("j", AgentName("n0"), "n0", "h", 0, 1, "", tmp_path, ("true",), 1, Settings())
    keys = new_keys()
    assert daemon_begin_message(options, Settings(), "10.0.0.1", keys) is None
    settings = msgspec.structs.replace(Settings(), non_persistent_local_ckpt_dir="/l", save_timeout=7.0)
    assert daemon_begin_message(options, settings, "10.0.0.1", keys) == Begin(
        "n0", "10.0.0.1", None, "/l", 7.0, keys, True, is_total=True, unreadable_wait_s=settings.forming_timeout
    )
    late = AgentOptions("j", AgentName("n9"), "n9", "h", 9, 10, "", tmp_path, ("true",), 1, Settings())
    begin = daemon_begin_message(late, msgspec.structs.replace(settings, save="/s"), "10.0.0.1", None)
    assert begin == Begin(
        "n9", "10.0.0.1", "/s", "/l", 7.0, None, False, is_total=True, unreadable_wait_s=settings.forming_timeout
    )


def test_orders_of_a_replaced_controller_are_not_sent_under_the_new_term() -> None:
    link = DaemonLink({}, lambda message: None, lambda level, text: None)
    first, second = ControllerTerm(1, 1, 1000), ControllerTerm(1, 2, 2000)
    orders = DaemonOrders(prune=(Prune(SaveId(1, 7, 0), Tier.DURABLE),))
    link.begin_session(first)
    link.order(orders)
    link.adopt_orders()
    link.begin_session(first)
    assert link._current_order() == Order(2, orders, first), "the same controller after a reconnect"
    link.begin_session(second)
    assert link._current_order() == Order(3, DaemonOrders(), second)
    link.adopt_orders()
    assert link._current_order() == Order(3, orders, second)


@pytest.mark.parametrize(("ends_with_agent", "is_inside"), [(True, True), (False, True), (True, False)])
def test_a_directory_inside_the_container_is_reported_before_the_inventory(
    run: Run, until: Until, agent: Agent, monkeypatch, ends_with_agent, is_inside
) -> None:
    monkeypatch.setattr(daemon_link, "find_container", lambda *_: Container(ends_with_agent, "mount it"))
    monkeypatch.setattr(daemon_link, "is_in_container", lambda _: is_inside)

    async def test() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: bool(agent.found))
        assert [problem.tier for problem in agent.unwritable] == [Tier.DURABLE] * (is_inside and ends_with_agent)
        assert any("is inside the container" in line for line in agent.lines) == (is_inside and not ends_with_agent)

    run(test)


def test_the_frameworks_own_directory_inside_the_container_is_a_warning(
    run: Run, until: Until, agent: Agent, monkeypatch
) -> None:
    monkeypatch.setattr(daemon_link, "find_container", lambda *_: Container(ends_with_agent=True, fix="mount it"))
    monkeypatch.setattr(daemon_link, "is_in_container", lambda _: True)
    agent.begin = replace(agent.begin, save=None, trainer_save_dir=agent.begin.save)

    async def test() -> None:
        async with agent.serving() as daemon:
            daemon.begin_session()
            await until(lambda: bool(agent.found))
        assert agent.unwritable == []
        assert any(f"{agent.begin.home} is inside the container" in line for line in agent.lines)

    run(test)

"""The agent finds the controller of its own attempt, whatever earlier ones have left in the run directory."""

import os
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import psutil
import pytest
import trio

from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.codec import decode_from_agent, encode_body, pack, unpack
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, Directive, Hello, Phase, SlotState, Welcome
from perdure.protocol.names import AgentName
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import JobKeys, create_keys, new_keys
from perdure.protocol.settings import Settings
from perdure.protocol.transport.delivery import ReceiveWindow
from perdure.protocol.transport.router import AuthenticatedRouter
from perdure.protocol.transport.wire import Disconnected, Received
from perdure.worker_runtime.agent import controller_link as link
from perdure.worker_runtime.agent import discovery, report_backlog
from perdure.worker_runtime.agent.controller_link import ControllerLink, Handlers
from perdure.worker_runtime.agent.job_end import JobEndWatch

JOB = "77"
RESTARTED = {"SLURM_RESTART_COUNT": "1"}
NOBODY = "tcp://127.0.0.1:9"
TWICE_THE_LONGEST_LOOK_S = 2.0


class Recorder:
    """Records the callbacks of a link."""

    def __init__(self) -> None:
        self.welcomes: list[int] = []
        self.directives: list[Directive] = []
        self.warnings: list[str] = []
        self.refusals: list[str] = []
        self.ends: list[tuple[int, str]] = []
        self.at_hello: list[Callable[[], None]] = []
        """Functions that are each called once while the agent builds its Hello."""
        self._bell = trio.Event()

    def link(self, folder: Path, environ: dict[str, str], **options) -> ControllerLink:
        def note(place: list[Any], value: object) -> None:
            place.append(value)
            self._bell.set()

        def hello(address: str, pending: tuple[SlotState, ...], saves: tuple[SaveReport, ...]) -> Hello:
            while self.at_hello:
                self.at_hello.pop()()
            who = this_process()
            return Hello(PROTOCOL_VERSION, AgentName("n0"), "n0", "h", address, 0, 1, who, 0, (), pending, saves)

        handlers = Handlers(
            hello=hello,
            welcomed=lambda welcome: note(self.welcomes, welcome.incarnation),
            directed=lambda incarnation, directive: note(self.directives, directive),
            inject_fault=lambda order: None,
            forward_request=lambda request: None,
            refused=lambda reason: note(self.refusals, reason),
            lost=lambda: None,
            ended=lambda code, reason: note(self.ends, (code, reason)),
            warn=lambda text: note(self.warnings, text),
        )
        return ControllerLink(JOB, folder, environ, handlers, **options)

    async def until(self, condition: Callable[[], bool], within_s: float) -> None:
        with trio.fail_after(within_s):
            while not condition():
                self._bell = trio.Event()
                await self._bell.wait()


async def lead(
    folder: Path,
    keys: JobKeys,
    attempt: int,
    number: int,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a controller that publishes its endpoint and accepts every agent, with incarnation `number`."""
    wire = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=5.0, expected_agents=1)
    async with wire.listening():
        publish(folder, attempt, wire.address, keys, number)
        task_status.started()
        while True:
            for event in await wire.events():
                welcome(wire, event, number)


def welcome(wire: AuthenticatedRouter, event: Received | Disconnected, number: int) -> None:
    if not isinstance(event, Received):
        return
    envelope = unpack(event.frame)
    if isinstance(decode_from_agent(envelope.body), Hello):
        body = encode_body(Welcome(number, Settings()))
        wire.send(event.peer, pack(JOB, number, envelope.session, 0, 0, body))


def publish(folder: Path, attempt: int, address: str, keys: JobKeys, incarnation: int = 1, job: str = JOB) -> None:
    Endpoint(job, attempt, incarnation, address, this_process(), keys.server_public).publish(folder / "endpoint.json")


def run(test: Callable[[trio.Nursery], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(20.0):
            async with trio.open_nursery() as nursery:
                await test(nursery)
                nursery.cancel_scope.cancel()

    trio.run(bounded)


def new_attempt(folder: Path) -> JobKeys:
    """Replace the previous attempt's files, as a starting controller does."""
    (folder / "endpoint.json").unlink()
    (folder / "keys.json").unlink()
    return create_keys(folder / "keys.json")


def test_a_name_server_that_answers_once_is_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A name server that fails between two lookups must not end the agent and its ranks."""
    keys = create_keys(tmp_path / "keys.json")
    answers = [[(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 0))]]

    def look_up(host: str, port: None, type: int) -> list[Any]:
        if not answers:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return answers.pop()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        await nursery.start(lead, tmp_path, keys, 1, 1)
        endpoint = Endpoint.read(tmp_path / "endpoint.json")
        assert endpoint is not None
        publish(tmp_path, 1, endpoint.address.replace("127.0.0.1", "head-node"), keys)
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        await recorder.until(lambda: recorder.welcomes == [1], 5.0)

    run(test)


@pytest.mark.parametrize("environ", [RESTARTED, {}])
def test_the_address_and_keys_of_an_earlier_attempt_are_left_soon(tmp_path: Path, environ: dict[str, str]) -> None:
    """An agent that is started before the controller reads them first."""
    publish(tmp_path, 1, NOBODY, create_keys(tmp_path / "keys.json"))

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, environ).run)
        await trio.sleep(TWICE_THE_LONGEST_LOOK_S)  # the poll interval has reached its maximum
        assert recorder.welcomes == []
        nursery.start_soon(lead, tmp_path, new_attempt(tmp_path), 2, 1)
        await recorder.until(lambda: recorder.welcomes == [1], TWICE_THE_LONGEST_LOOK_S)
        assert recorder.refusals == []

    run(test)


def test_a_living_controller_of_an_earlier_attempt_is_not_joined(tmp_path: Path) -> None:
    """The old controller's node was considered lost but is still alive."""

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        await nursery.start(lead, tmp_path, create_keys(tmp_path / "keys.json"), 1, 7)
        nursery.start_soon(recorder.link(tmp_path, RESTARTED).run)
        nursery.start_soon(lead, tmp_path, new_attempt(tmp_path), 2, 1)
        await recorder.until(lambda: len(recorder.welcomes) > 0, 5.0)
        assert recorder.welcomes == [1]

    run(test)


def test_an_agent_of_an_earlier_attempt_is_refused_once(tmp_path: Path) -> None:
    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        async with trio.open_nursery() as leading:
            leading.start_soon(lead, tmp_path, create_keys(tmp_path / "keys.json"), 1, 1)
            await recorder.until(lambda: recorder.welcomes == [1], 5.0)
            leading.cancel_scope.cancel()
        nursery.start_soon(lead, tmp_path, new_attempt(tmp_path), 2, 1)
        await recorder.until(lambda: len(recorder.refusals) > 0, 5.0)
        await trio.sleep(TWICE_THE_LONGEST_LOOK_S)
        assert recorder.welcomes == [1]
        assert len(recorder.refusals) == 1
        assert "attempt 2 of the job has started" in recorder.refusals[0]

    run(test)


def test_a_controller_that_never_accepts_the_agent_is_left_for_the_next_one(tmp_path: Path) -> None:
    keys = create_keys(tmp_path / "keys.json")

    async def test(nursery: trio.Nursery) -> None:
        mute = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=5.0, expected_agents=1)
        async with mute.listening():
            publish(tmp_path, 1, mute.address, keys, 1)
            recorder = Recorder()
            nursery.start_soon(recorder.link(tmp_path, {}).run)
            await mute.events()
            nursery.start_soon(lead, tmp_path, keys, 1, 2)
            await recorder.until(lambda: recorder.welcomes == [2], 5.0)

    run(test)


def test_a_missing_controller_and_another_jobs_controller_are_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "PATIENCE_S", 0.05)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        await recorder.until(lambda: len(recorder.warnings) == 1, 5.0)
        assert "has no endpoint.json" in recorder.warnings[0]
        publish(tmp_path, 1, NOBODY, create_keys(tmp_path / "keys.json"), job="another")
        await recorder.until(lambda: len(recorder.warnings) == 2, 5.0)
        assert "belongs to job 'another'" in recorder.warnings[1]

    run(test)


def test_an_agent_whose_own_controller_is_slow_gives_no_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "PATIENCE_S", 0.05)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, {}, starts_controller=True).run)
        await recorder.until(lambda: len(recorder.warnings) == 1, 5.0)
        assert "--" not in recorder.warnings[0]

    run(test)


def test_a_controller_that_has_died_is_not_blamed_on_the_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "PATIENCE_S", 0.05)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        async with trio.open_nursery() as controller:
            await controller.start(lead, tmp_path, create_keys(tmp_path / "keys.json"), 1, 1)
            nursery.start_soon(recorder.link(tmp_path, {}).run)
            await recorder.until(lambda: recorder.welcomes == [1], 5.0)
            controller.cancel_scope.cancel()
        await recorder.until(lambda: any("successor" in text for text in recorder.warnings), 5.0)
        assert "--network-interface" not in recorder.warnings[-1]

    run(test)


def test_an_unreachable_address_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the agent can detect that the controller advertises an unreachable address."""
    monkeypatch.setattr(link, "PATIENCE_S", 0.05)
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        publish(tmp_path, 1, "tcp://head-node:9", create_keys(tmp_path / "keys.json"))
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        await recorder.until(lambda: len(recorder.warnings) > 0, 5.0)
        assert (
            "cannot reach the controller at tcp://head-node:9 (resolved to tcp://127.0.1.1:9)" in recorder.warnings[0]
        )

    run(test)


def test_a_job_that_ends_while_an_agent_looks_for_its_controller(tmp_path: Path) -> None:
    """No controller is left to notify the agent."""

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        publish(tmp_path, 1, NOBODY, create_keys(tmp_path / "keys.json"), 1)
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        await trio.sleep(TWICE_THE_LONGEST_LOOK_S)
        assert recorder.ends == []
        RunDirectory(tmp_path).write_exit_status(130, "SIGINT to agent n0")
        await recorder.until(lambda: recorder.ends == [(130, "SIGINT to agent n0")], 5.0)

    run(test)


def date_before_this_process(path):
    """A fixed age would not do, because a worker of pytest may have run for hours."""
    earlier = psutil.Process().create_time() - 3600
    os.utime(path, (earlier, earlier))


@pytest.mark.parametrize(("environ", "leaves"), [({}, True), (RESTARTED, False)])
def test_an_agent_that_comes_after_the_end_of_its_job_waits_a_moment_for_another_attempt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], leaves: bool
) -> None:
    """An agent of a requeued job knows that the exit status belongs to an earlier attempt."""
    monkeypatch.setattr(discovery, "ANOTHER_ATTEMPT_S", 0.5)
    monkeypatch.setattr(link, "PATIENCE_S", 0.1)
    publish(tmp_path, 1, NOBODY, create_keys(tmp_path / "keys.json"), 1)
    directory = RunDirectory(tmp_path)
    directory.write_exit_status(3, "out of luck")
    date_before_this_process(directory.verdict)

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, environ).run)
        if not leaves:
            await trio.sleep(TWICE_THE_LONGEST_LOOK_S)
            assert recorder.ends == []
            return
        await recorder.until(lambda: recorder.ends != [], 10.0)
        [(code, reason)] = recorder.ends
        assert code == 3
        assert "ended before this agent was started (out of luck)" in reason
        assert any("has ended already" in text for text in recorder.warnings)

    run(test)


def test_an_exit_status_counts_only_if_it_is_newer_than_the_agent(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    directory.write_exit_status(3, "before the agent started")
    date_before_this_process(directory.verdict)
    ending = JobEndWatch(tmp_path)
    assert ending.poll() is None
    directory.write_exit_status(4, "after it had looked")
    verdict = ending.poll()
    assert verdict is not None
    assert verdict.code == 4
    late = JobEndWatch(tmp_path).poll()
    assert late is not None, "this process is older than the file, even at its first poll"
    directory.verdict.unlink()
    assert JobEndWatch(tmp_path).poll() is None
    assert not list(tmp_path.glob(".agent-*"))


async def record(
    folder: Path,
    keys: JobKeys,
    number: int,
    reported: list[int],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a controller that acknowledges nothing, and collect the steps reported in and after the Hello."""
    wire = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=5.0, expected_agents=1)
    window = ReceiveWindow(ordered=True)
    async with wire.listening():
        publish(folder, 1, wire.address, keys, number)
        task_status.started()
        while True:
            for event in await wire.events():
                welcome(wire, event, number)
                if not isinstance(event, Received):
                    continue
                envelope = unpack(event.frame)
                message = decode_from_agent(envelope.body)
                if isinstance(message, Hello) and not reported:
                    reported.extend(report.save.step for report in message.saves)
                elif window.accept(envelope.seq):
                    assert isinstance(message, SaveReports)
                    reported.extend(report.save.step for report in message.reports)


@pytest.mark.parametrize("in_hello", [True, False])
def test_checkpoint_reports_reach_the_next_controller_in_order(
    tmp_path: Path,
    until: Callable[[Callable[[], bool]], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
    in_hello: bool,
) -> None:
    """The reports are sent in the Hello if they fit."""
    if not in_hello:
        monkeypatch.setattr(report_backlog, "HELLO_SAVES_BYTES", 0)
    keys = create_keys(tmp_path / "keys.json")

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        agent = recorder.link(tmp_path, {})

        def saved(step: int) -> None:
            agent.deliver(SaveReports((SaveReport(SaveId(step, 1, 1), SaveEvent.WRITTEN, Tier.LOCAL),)))

        saved(1)
        nursery.start_soon(agent.run)
        first: list[int] = []
        async with trio.open_nursery() as leading:
            await leading.start(record, tmp_path, keys, 1, first)
            await recorder.until(lambda: recorder.welcomes == [1], 5.0)
            saved(2)
            await until(lambda: first == [1, 2])
            leading.cancel_scope.cancel()
        await until(lambda: not agent.up)
        saved(3)
        second: list[int] = []
        recorder.at_hello.append(lambda: saved(4))  # between the new session's start and its welcome
        await nursery.start(record, tmp_path, keys, 2, second)
        # The Hello that the first one has answered is in its journal.
        left = [2, 3, 4] if in_hello else [1, 2, 3, 4]
        await until(lambda: len(second) == len(left))
        assert second == left
        assert not agent.idle

    run(test)


@pytest.mark.parametrize("ended", [False, True])
def test_the_run_directory_of_another_job(tmp_path: Path, ended: bool) -> None:
    """The agent gives up if the other job is unfinished, and otherwise waits for its files to be archived."""
    publish(tmp_path, 1, NOBODY, create_keys(tmp_path / "keys.json"), job="another")
    (tmp_path / "journal").touch()
    if ended:
        RunDirectory(tmp_path).write_exit_status(0, "completed")

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        said = recorder.warnings if ended else recorder.refusals
        await recorder.until(lambda: len(said) == 1, 5.0)
        assert "'another'" in said[0]
        assert f"'{JOB}'" in said[0]
        await trio.sleep(0.5)
        assert (len(recorder.warnings), len(recorder.refusals)) == ((1, 0) if ended else (0, 1))

    run(test)


@pytest.mark.parametrize("side", ["server", "client"])
def test_keys_that_the_controller_does_not_have(tmp_path: Path, side: str) -> None:
    """The agent gives up only if a live controller refuses its keys, because a dead one may be replaced."""
    keys, others = create_keys(tmp_path / "keys.json"), new_keys()
    mixed = {name: getattr(others if name.startswith(side) else keys, name) for name in keys.__struct_fields__}
    environ = {"PERDURE_KEYS": JobKeys(**mixed).text()}

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        publish(tmp_path, 1, NOBODY, keys)
        nursery.start_soon(recorder.link(tmp_path, environ).run)
        await trio.sleep(0.5)
        assert recorder.refusals == []
        nursery.start_soon(lead, tmp_path, keys, 1, 1)
        await recorder.until(lambda: len(recorder.refusals) == 1, 10.0)
        assert (others.server_public if side == "server" else others.client_public) in recorder.refusals[0]
        assert "PERDURE_KEYS" in recorder.refusals[0]

    run(test)


def test_a_controller_of_another_version_is_not_waited_for(tmp_path: Path) -> None:
    """Both versions are named; what else has changed in the protocol does not matter."""
    keys = create_keys(tmp_path / "keys.json")

    async def newer() -> None:
        wire = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=5.0, expected_agents=1)
        async with wire.listening():
            publish(tmp_path, 1, wire.address, keys)
            while True:
                for event in await wire.events():
                    if isinstance(event, Received):
                        wire.send(event.peer, msgspec.msgpack.encode([PROTOCOL_VERSION + 1, {"all": "new"}]))

    async def test(nursery: trio.Nursery) -> None:
        recorder = Recorder()
        nursery.start_soon(newer)
        nursery.start_soon(recorder.link(tmp_path, {}).run)
        await recorder.until(lambda: len(recorder.refusals) == 1, 5.0)
        assert f"version {PROTOCOL_VERSION + 1}, this side {PROTOCOL_VERSION}" in recorder.refusals[0]

    run(test)


def test_a_node_that_cannot_resolve_the_first_one_uses_its_own_master_addr(tmp_path, monkeypatch):
    keys = create_keys(tmp_path / "keys.json")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror()))

    async def test(nursery):
        recorder = Recorder()
        wire = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=5.0, expected_agents=1)
        async with wire.listening():
            publish(tmp_path, 1, wire.address.replace("127.0.0.1", "first"), keys)
            nursery.start_soon(recorder.link(tmp_path, {}, master_host="127.0.0.1").run)
            hello, *_ = await wire.events()
            welcome(wire, hello, 1)
            body = encode_body(Directive(0, Phase.RUN, master_addr="first"))
            wire.send(hello.peer, pack(JOB, 1, unpack(hello.frame).session, 1, 0, body))
            await recorder.until(lambda: recorder.directives, 15.0)
        assert recorder.directives[0].master_addr == "127.0.0.1"

    run(test)

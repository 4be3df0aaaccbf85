"""The doctor's rendezvous over real sockets and a real directory, with all nodes on this host."""

import json
import socket
from functools import partial
from pathlib import Path

import pytest
import trio

from perdure.cli.doctor import rendezvous
from perdure.cli.doctor.rendezvous import RendezvousError, find_point, gather, join, meeting_file
from perdure.cli.doctor.report import NodeReport


def node(number: int) -> NodeReport:
    return NodeReport(f"n{number}", (), {"torch": str(number)})


def test_all_nodes_report_to_the_first(tmp_path: Path) -> None:
    reports: list[NodeReport] = []

    async def meet() -> None:
        async with trio.open_nursery() as nursery:
            for number in (1, 2, 3):
                nursery.start_soon(join, tmp_path, node(number))
            reports.extend(await gather(tmp_path, 3))

    trio.run(meet)
    assert sorted(report.node for report in reports) == ["n1", "n2", "n3"]
    assert {report.diagnoses for report in reports} == {()}
    assert {report.ahead_s for report in reports} == {0.0}
    assert not meeting_file(tmp_path).exists()


def test_a_node_that_cannot_be_called_back_is_named(tmp_path: Path) -> None:
    """The node connects, but its own ports are closed."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        listens = {"address": "127.0.0.1", "port": closed.getsockname()[1], "token": ""}

        async def connect() -> None:
            point = await find_point(tmp_path)
            async with await trio.open_tcp_stream(point.address, point.port) as stream:
                await stream.send_all(point.token.encode() + b"\n")
                await stream.receive_some()
                report = {"node": "n1", "diagnoses": [], "facts": {}}
                await stream.send_all(json.dumps({"report": report, "listens": listens}).encode() + b"\n")
                await stream.receive_some()

        async def meet() -> list[NodeReport]:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connect)
                return await gather(tmp_path, 1)

        (report,) = trio.run(meet)
    assert f"the first node cannot connect to 127.0.0.1:{listens['port']}" in report.diagnoses[0].text


def test_waiting_for_missing_nodes_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "WITHIN_S", 0.1)
    assert trio.run(gather, tmp_path, 1) == []
    with pytest.raises(RendezvousError, match="choose a --run-dir that all nodes share"):
        trio.run(partial(join, tmp_path, node(1)))

"""Connects the nodes of `perdure doctor` as a job would: through a file in the run directory, then over TCP.

The first node writes the file and listens. Each other node reads the file, compares clocks and sends its report. The
first node then connects back, which proves that ports are open in both directions. A node that cannot connect prints
the reason itself.
"""

import os
import secrets
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from ...protocol.blocking import run_abandonable
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.lookup import refresh_lookup
from ...protocol.host.mounts import mount_of
from ...protocol.transport.wire import host_address, own_address
from .report import Diagnosis, NodeReport

WITHIN_S = 60.0
"""Seconds to wait for all nodes to connect."""
CONNECT_S = 5.0
LOOK_AGAIN_S = 0.2
LINE_LIMIT = 1 << 20


class RendezvousError(Exception):
    """A node of `perdure doctor` could not send its results to the first node. The message gives reason and fix."""


class MeetingPoint(msgspec.Struct, frozen=True):
    """The address at which a node of `perdure doctor` listens. The first node's is stored in the run directory."""

    address: str
    port: int
    token: str
    """A secret that proves that a peer can read the run directory, and so belongs to the job."""


class Arrival(msgspec.Struct, frozen=True):
    """A node's `perdure doctor` results, and the address at which the first node can connect back."""

    report: NodeReport
    listens: MeetingPoint


def meeting_file(directory: Path) -> Path:
    return directory / "doctor.json"


async def gather(directory: Path, count: int) -> list[NodeReport]:
    """On the first node, return the check results of `count` other nodes, or of those that connect in time."""
    reports: list[NodeReport] = []
    waiting = trio.CancelScope()
    named = await trio.to_thread.run_sync(own_address, os.environ.get("SLURMD_NODENAME", ""))  # as a controller does
    listener, point = await _listen(named or host_address())

    async def meet(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, msgspec.MsgspecError):  # the peer reports its own error
            async with stream:
                if await _line(stream) != point.token.encode():
                    return
                await stream.send_all(b"%.6f\n" % time.time())
                reports.append(await _call_back(msgspec.json.decode(await _line(stream), type=Arrival)))
                await stream.send_all(b"\n")
        if len(reports) == count:
            waiting.cancel()

    await trio.to_thread.run_sync(write_atomic, meeting_file(directory), msgspec.json.encode(point), 0o600)
    with waiting, trio.move_on_after(WITHIN_S):
        await trio.serve_listeners(meet, [listener])
    remove_file(meeting_file(directory))
    return reports


async def join(directory: Path, report: NodeReport) -> None:
    """Send this node's check results to the first node of `perdure doctor`. Raises RendezvousError."""
    point = await find_point(directory)
    try:
        with trio.fail_after(WITHIN_S):
            async with await trio.open_tcp_stream(point.address, point.port) as stream:
                asked = time.time()
                await stream.send_all(point.token.encode() + b"\n")
                theirs = float(await _line(stream))
                # The first node read its clock at some time between our two readings.
                ahead_s = max(0.0, asked - theirs) + min(0.0, time.time() - theirs)
                # The kernel completes the callback's handshake, so the listener need not accept.
                listener, here = await _listen(stream.socket.getsockname()[0])
                async with listener:
                    arrival = Arrival(replace(report, ahead_s=ahead_s), here)
                    await stream.send_all(msgspec.json.encode(arrival) + b"\n")
                    await _line(stream)
    except (OSError, trio.BrokenResourceError, trio.TooSlowError, ValueError) as error:
        why = f"{error}" or f"no answer within {WITHIN_S:g} s"
        where = f"{point.address}:{point.port}"
        raise RendezvousError(
            f"cannot reach the first node at {where} ({why}): open all ports between the nodes"
        ) from error


async def find_point(directory: Path) -> MeetingPoint:
    """Wait until the first node has written its address to `directory`, and return it. Raises RendezvousError."""
    with trio.move_on_after(WITHIN_S):
        while True:
            with suppress(FileNotFoundError):
                content = await run_abandonable(meeting_file(directory).read_bytes)
                return msgspec.json.decode(content, type=MeetingPoint)
            await run_abandonable(refresh_lookup, meeting_file(directory))
            await trio.sleep(LOOK_AGAIN_S)
    mount = mount_of(directory.resolve())
    on = f" (here it is on {mount.kind} at {mount.at})" if mount else ""
    raise RendezvousError(
        f"the first node's file did not appear in {directory}{on}: choose a --run-dir that all nodes share"
    )


async def _call_back(arrival: Arrival) -> NodeReport:
    """Connect back to a node and return its report, with an added diagnosis if the connection fails."""
    address = arrival.listens.address
    port = arrival.listens.port
    try:
        with trio.fail_after(CONNECT_S):
            await trio.aclose_forcefully(await trio.open_tcp_stream(address, port))
            return arrival.report
    except (OSError, trio.TooSlowError) as error:
        why = f"{error}" or f"no answer within {CONNECT_S:g} s"
    text = f"the first node cannot connect to {address}:{port} ({why}): open all ports between the nodes"
    return arrival.report.with_diagnoses(Diagnosis(text))


async def _listen(address: str) -> tuple[trio.SocketListener, MeetingPoint]:
    (listener,) = await trio.open_tcp_listeners(0, host=address)
    return listener, MeetingPoint(address, listener.socket.getsockname()[1], secrets.token_hex(16))


async def _line(stream: trio.SocketStream) -> bytes:
    """Read a line, which is incomplete if the connection closes first."""
    line = bytearray()
    while not line.endswith(b"\n") and len(line) < LINE_LIMIT and (more := await stream.receive_some()):
        line += more
    return bytes(line).strip()

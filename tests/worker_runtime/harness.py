"""Runs a real trainer process, with the test as its agent: a real socket, heartbeat page and environment."""

import contextlib
import os
import select
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator

import msgspec

from perdure.protocol.messages.agent_rank import (
    RANK_MESSAGE_LIMIT,
    Enter,
    Entered,
    Finish,
    FromRank,
    Interrupt,
    Raised,
    Ready,
    Recovering,
    StillRunning,
    ToRank,
)
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.reports.risk import RiskReport
from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.shared.beat_page import BeatPage

from ..warm import LightPopen, WarmPopen

DEADLINE_S = 120.0
NO_LIMITS = Settings(soft_timeout=OFF, hard_timeout=OFF)

FEW_COLLECTIONS = "import atexit, gc\ngc.set_threshold(100_000)\natexit.register(gc.freeze)\n"
"""Avoids garbage collections over torch's million live objects, which slow down start and exit."""


class Rank:
    """One trainer process that runs `source`, with `perdure` already imported."""

    def __init__(
        self,
        source: str,
        *,
        slot: str = "n0/0",
        torch: bool = False,
        head: str = "",
        env: dict[str, str] | None = None,
        settings: Settings = NO_LIMITS,
    ) -> None:
        self.settings = settings
        self.page = BeatPage.create()
        self.page.write_timeouts(settings, 1)
        self.notes: list[LogLine] = []
        self.steps: list[Recovering] = []
        self.lingers: list[StillRunning] = []
        self._decoder: msgspec.msgpack.Decoder[FromRank] = msgspec.msgpack.Decoder(FromRank)
        self._ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        head += "import os, sys, time, threading\nimport perdure\n"
        if torch:
            head += FEW_COLLECTIONS
            head += "import torch, torch.distributed as dist\nfrom datetime import timedelta\n"
        environ = {
            **os.environ,
            "PERDURE_RANK_FD": str(theirs.fileno()),
            "PERDURE_BEAT_FD": str(self.page.fd),
            "PERDURE_SLOT": slot,
            "PERDURE_GENERATION": "1",
            "PERDURE_JOB": "test",
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            **(env or {}),
        }
        self.process = (WarmPopen if torch else LightPopen)(
            [sys.executable, "-c", head + textwrap.dedent(source)],
            env=environ,
            pass_fds=(theirs.fileno(), self.page.fd),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        theirs.close()

    def send(self, message: ToRank) -> None:
        self._ours.send(msgspec.msgpack.encode(message))

    def receive(self, deadline_s: float = DEADLINE_S) -> FromRank:
        """Return the next message, other than `RiskReport` and those that this object collects."""
        end = time.monotonic() + deadline_s
        while True:
            if not select.select([self._ours], [], [], max(end - time.monotonic(), 0))[0]:
                raise AssertionError(f"the rank said nothing for {deadline_s} s; page: {self.page.read()}")
            packet = self._ours.recv(RANK_MESSAGE_LIMIT)
            if not packet:
                _, stderr = self.process.communicate(timeout=300)
                raise AssertionError(f"the rank is gone: code {self.process.returncode}, stderr: {stderr}")
            message = self._decoder.decode(packet)
            if isinstance(message, LogLine):
                self.notes.append(message)
            elif isinstance(message, StillRunning):
                self.lingers.append(message)
            elif isinstance(message, Recovering):
                self.steps.append(message)
            elif not isinstance(message, RiskReport):
                return message

    def expect[M](self, kind: type[M], deadline_s: float = DEADLINE_S) -> M:
        message = self.receive(deadline_s)
        assert isinstance(message, kind), message
        return message

    def enter(self, index: int = 0, rank: int = 0, world_size: int = 1, port: int = 0) -> None:
        self.send(Enter(index, rank, world_size, rank, world_size, "127.0.0.1", port, "test", settings=self.settings))

    def start(self, index: int = 0) -> None:
        """Wait for `Ready`, and start a round with one rank."""
        ready = self.expect(Ready)
        self.enter(index, port=ready.port)
        assert self.expect(Entered) == Entered(index)

    def interrupt(self, index: int = 0, deadline_s: float = DEADLINE_S) -> Ready:
        self.send(Interrupt(index, "the test says so"))
        ready = self.expect(Ready, deadline_s)
        assert ready.round == index
        return ready

    def expect_ready(self) -> Ready:
        """Return `Ready` after an interrupt. A peer error may precede it, if a peer has aborted first."""
        message = self.receive()
        if isinstance(message, Raised):
            assert message.fault.peer_error, message
            message = self.receive()
        assert isinstance(message, Ready), message
        return message

    def wait_page(self, step: int) -> None:
        """Poll the heartbeat page until the rank has pinged `step`.

        The rank may still be inside `ping`. So a trainer that the test interrupts must set up its state before it.
        """
        end = time.monotonic() + DEADLINE_S
        while self.page.read().step < step:
            assert time.monotonic() < end, f"step {step} was not reached; page: {self.page.read()}"
            assert self.process.poll() is None, self.process.communicate()
            time.sleep(0.001)

    def finish(self, code: int = 0, reason: str = "done") -> tuple[int, str, str]:
        self.send(Finish(code, reason))
        return self.end()

    def end(self) -> tuple[int, str, str]:
        """Wait for the process, and return its exit code, stdout and stderr."""
        stdout, stderr = self.process.communicate(timeout=DEADLINE_S)
        return self.process.returncode, stdout, stderr

    def hang_up(self) -> None:
        """Simulate the agent's death."""
        self._ours.close()

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()
        self._ours.close()
        self.page.close()


@contextlib.contextmanager
def trainers(*ranks: Rank) -> Iterator[tuple[Rank, ...]]:
    try:
        yield ranks
    finally:
        for rank in ranks:
            rank.close()


@contextlib.contextmanager
def trainer(
    source: str, *, torch: bool = False, env: dict[str, str] | None = None, settings: Settings = NO_LIMITS
) -> Iterator[Rank]:
    rank = Rank(source, torch=torch, env=env, settings=settings)
    with trainers(rank):
        yield rank

"""Real checkpoint daemons, driven through the agent's protocol."""

import os
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path

from perdure.protocol.checkpoints import NO_ORDERS, ControllerTerm, DaemonOrders, JobIdentity, SaveReport
from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.agent_daemon import (
    Begin,
    FinishDaemon,
    FoundSaves,
    FromDaemon,
    Order,
    SaveReports,
    ToDaemon,
    decode_from_daemon,
    encode,
)
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.run_files.keys import JobKeys

from ..warm import LightPopen

LENGTH = struct.Struct("!I")
END_S = 10.0


class DaemonProcess:
    """One checkpoint daemon. Leaving the `with` block stops it and checks that it has exited."""

    def __init__(
        self,
        node: str,
        keys: JobKeys | None,
        *,
        save: Path | None = None,
        local: Path | None = None,
        limit_s: float = 20.0,
        durable: bool = True,
        job: JobIdentity | None = None,
        **options,
    ) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock = ours
        with theirs:
            self.process = LightPopen(
                [sys.executable, "-P", "-m", "perdure.checkpoint_io.daemon.process", str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                start_new_session=True,
            )
        self.lines: list[str] = []
        self._address = ""
        self._waiting: list[FromDaemon] = []
        folders = (None if save is None else str(save), None if local is None else str(local))
        self.send(Begin(node, "127.0.0.1", *folders, limit_s, keys, durable, job, this_process(), **options))

    def __enter__(self) -> "DaemonProcess":
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()
        try:
            self.process.wait(END_S)
        finally:
            self.process.kill()
            self.process.wait()

    def send(self, message: ToDaemon) -> None:
        data = encode(message)
        self.sock.sendall(LENGTH.pack(len(data)) + data)

    def order(self, orders: DaemonOrders = NO_ORDERS, session: int = 1, term: ControllerTerm | None = None) -> None:
        self.send(Order(session, orders, term))

    def finish(self, within_s: float) -> int:
        """Ask the daemon to finish, and return its exit code."""
        self.send(FinishDaemon(within_s))
        return self.process.wait(END_S + within_s)

    def wait_for_message[M: (FoundSaves, SaveReports, LogLine)](self, kind: type[M], within_s: float = 20.0) -> M:
        """Return the next message of this type. Other messages are kept for later."""
        until = time.monotonic() + within_s
        at = 0
        while True:
            while at == len(self._waiting):
                self._waiting.append(self._receive(until))
            message = self._waiting[at]
            if isinstance(message, kind):
                del self._waiting[at]
                return message
            at += 1

    def reports(self, within_s: float = 20.0) -> tuple[SaveReport, ...]:
        """Return the reports of the next finished order."""
        return self.wait_for_message(SaveReports, within_s).reports

    @property
    def address(self) -> str:
        """The address of the shard server. Starts a session if there is none."""
        if not self._address:
            self.order()
            self._address = self.wait_for_message(FoundSaves).address
        return self._address

    def _receive(self, until: float) -> FromDaemon:
        (length,) = LENGTH.unpack(self._exactly(LENGTH.size, until))
        message = decode_from_daemon(self._exactly(length, until))
        if isinstance(message, LogLine):
            self.lines.append(message.text)
        return message

    def _exactly(self, length: int, until: float) -> bytes:
        data = b""
        while len(data) < length:
            self.sock.settimeout(max(until - time.monotonic(), 0.001))
            chunk = self.sock.recv(length - len(data))
            if not chunk:
                raise EOFError(f"the daemon has ended with {self.process.poll()}")
            data += chunk
        return data

    def stop(self) -> None:
        os.kill(self.process.pid, signal.SIGSTOP)

    def go_on(self) -> None:
        self.process.send_signal(signal.SIGCONT)

"""Client authentication with ZAP (ZeroMQ RFC 27).

For every CURVE handshake, libzmq sends an authentication request over an inproc socket. Only the job's client key is
accepted, regardless of the peer's address or routing id.
"""

from typing import Any

import zmq
from zmq.utils import z85

from .trio_socket import BATCH, Socket

_ADDRESS = "inproc://zeromq.zap.01"
DOMAIN = b"perdure"


class Admission:
    """Admits only ZeroMQ clients that have the job's key (ZAP). Create it before binding the first CURVE socket."""

    def __init__(self, context: "zmq.Context[Any]", client_public: str) -> None:
        self._key = z85.decode(client_public.encode())
        self._socket = Socket(context, zmq.REP)
        self._socket.raw.bind(_ADDRESS)

    async def run(self) -> None:
        while True:
            await self._socket.readable()
            for _ in range(BATCH):  # all agents of a job may connect at once
                if not (requests := self._socket.recv_nowait(1)):
                    break
                self._socket.send_nowait(self._answer(requests[0]))

    def close(self) -> None:
        self._socket.close()

    def _answer(self, request: list[bytes]) -> list[bytes]:
        version, request_id, domain, _address, _routing_id, mechanism = request[:6]
        if (domain, mechanism, request[6:]) == (DOMAIN, b"CURVE", [self._key]):
            return [version, request_id, b"200", b"OK", b"job", b""]
        return [version, request_id, b"400", b"not a key of this job", b"", b""]

"""A reserved port is not handed out to other processes, but the script can listen on it."""

import socket

from perdure.worker_runtime.agent.processes.held_port import HeldPort


def test_a_reserved_port_accepts_a_listener_but_is_not_handed_out() -> None:
    held = HeldPort()
    others = [HeldPort() for _ in range(50)]
    try:
        assert len({held.number, *(other.number for other in others)}) == 51
        store = socket.create_server(("127.0.0.1", held.number))  # it sets SO_REUSEADDR, as torch's store does
        with store, socket.create_connection(store.getsockname()) as client:
            assert client.getpeername()[1] == held.number
    finally:
        for port in (held, *others):
            port.close()

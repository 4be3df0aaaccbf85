"""The metrics server under clients that are stuck, and when the model is old."""

import contextlib
import http.client
import socket
import threading

import pytest

from perdure.controller.exporter import server as module
from perdure.controller.exporter.server import MAX_CLIENTS, MetricsServer

from ..synthetic_history import running


@pytest.fixture
def server():
    with MetricsServer("127.0.0.1", 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


def get(server, path):
    with contextlib.closing(http.client.HTTPConnection(server.target, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_idle_connections_cannot_lock_a_scraper_out(server, tmp_path, monkeypatch):
    monkeypatch.setattr(module._StatusHandler, "timeout", 600)
    server.show(running(tmp_path).model())
    with contextlib.ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(server.server_address, 60)) for _ in range(MAX_CLIENTS)]
        assert get(server, "/metrics?name[]=perdure_world_size")[1].endswith('{perdure_job="llama"} 3.0\n')
        assert idle[0].recv(1) == b""


def test_an_old_model_is_not_served(server, tmp_path, monkeypatch):
    assert get(server, "/metrics")[0] == 503
    server.show(running(tmp_path).model())
    assert [get(server, path)[0] for path in ("/metrics", "/status.json", "/keys.json")] == [200, 200, 404]
    monkeypatch.setattr(module, "STALE_S", 0.0)
    assert [get(server, path)[0] for path in ("/metrics", "/status.json")] == [503, 503]

"""The `s3` fixture: a bucket on a real server, behind a proxy that injects faults.

The test runs in a network namespace with nothing but loopback, and so does every thread and process that it starts.
`os.environ` sends S3 clients to the proxy, with dummy keys. Every test that uses obstore in its own process needs this
fixture; see namespace.py.
"""

import contextlib
import os
import tempfile
from pathlib import Path

import pytest

from .namespace import isolated
from .proxy import Proxy
from .server import FOREIGN, MINIO, Bucket, Server, environment


@pytest.fixture(scope="module")
def s3_server():
    if not MINIO.exists():
        pytest.skip("the S3 server is not installed; run tests/s3/install.sh")
    with tempfile.TemporaryDirectory(prefix="s3-") as folder:
        with isolated():
            server = Server(Path(folder))
        with contextlib.closing(server):
            yield server


@pytest.fixture
def s3(s3_server, monkeypatch):
    """Yield a new `Bucket`, with its `proxy` and the variables `env`, which are also set in `os.environ`."""
    with isolated():
        bucket = Bucket(s3_server)
        bucket.proxy = Proxy(s3_server)
        bucket.env = environment(bucket.proxy.endpoint) | {"GLOO_SOCKET_IFNAME": "lo"}
        for name in [name for name in os.environ if name.upper().startswith(FOREIGN)]:
            monkeypatch.delenv(name)
        for name, value in bucket.env.items():
            monkeypatch.setenv(name, value)
        try:
            yield bucket
        finally:
            bucket.proxy.down()

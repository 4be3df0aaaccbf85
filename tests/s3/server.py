"""Runs MinIO on loopback, and gives each test a bucket and the environment in which clients find it."""

import contextlib
import hashlib
import hmac
import http.client
import os
import secrets
import socket
import subprocess
import time
from pathlib import Path
from urllib.parse import parse_qsl, quote
from xml.etree import ElementTree

MINIO = Path(__file__).resolve().parents[2] / "build/packages/s3-server/bin/minio"
KEY, SECRET, REGION = "dummy-access-key", "dummy-secret-key", "us-east-1"
DEADLINE_S = 120.0
FOREIGN = ("AWS_", "GOOGLE_", "AZURE_", "FSSPEC_", "MINIO_", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
"""Prefixes of variables that could lead a client to another server or to real credentials."""


def environment(endpoint):
    """Return the variables that send obstore and botocore to `endpoint`, with dummy keys."""
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_REGION": REGION,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_METADATA_ENDPOINT": "http://127.0.0.1:1",  # obstore has no switch for instance metadata
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }


def signed(method, target, host, headers=()):
    """Return `headers` with a new signature (AWS Signature Version 4) that does not cover the body."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    sent = {name.lower(): value for name, value in dict(headers).items()}
    sent |= {"host": host, "x-amz-date": now, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    names = sorted(name for name in sent if name == "host" or name.startswith("x-amz-"))
    path, _, query = target.partition("?")
    pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in parse_qsl(query, True))
    lines = [method, path, "&".join(map("=".join, pairs)), *(f"{name}:{sent[name]}" for name in names), ""]
    request = hashlib.sha256("\n".join([*lines, ";".join(names), "UNSIGNED-PAYLOAD"]).encode()).hexdigest()
    scope = f"{now[:8]}/{REGION}/s3/aws4_request"
    key = f"AWS4{SECRET}".encode()
    for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request}"):
        key = hmac.digest(key, part.encode(), "sha256")
    fields = f"Credential={KEY}/{scope}, SignedHeaders={';'.join(names)}, Signature={key.hex()}"
    return sent | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}


class Server:
    """MinIO with its data in `folder`. Create it inside `namespace.isolated()`."""

    def __init__(self, folder):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.address = f"127.0.0.1:{probe.getsockname()[1]}"
        self.endpoint = f"http://{self.address}"
        env = {"HOME": str(folder), "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
        env |= dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
        command = ["setpriv", "--pdeathsig=KILL", MINIO, "server", "--quiet", f"--address={self.address}"]
        with open(folder / "output", "wb") as output:
            self._process = subprocess.Popen(
                [*command, folder / "data"], env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        end = time.monotonic() + DEADLINE_S
        while not self._is_ready():
            if self._process.poll() is not None or time.monotonic() > end:
                self.close()
                raise AssertionError(f"MinIO did not start:\n{(folder / 'output').read_text()}")
            time.sleep(0.05)

    def _is_ready(self):
        with contextlib.suppress(OSError):
            return self.request("GET", "/")[0] == 200

    def request(self, method, target, body=b"", headers=()):
        """Send one signed request, and return the reply's status and body."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=DEADLINE_S)) as connection:
            connection.request(method, target, body, signed(method, target, self.address, headers))
            reply = connection.getresponse()
            return reply.status, reply.read()

    def close(self):
        self._process.kill()
        self._process.wait(DEADLINE_S)


class Bucket:
    """A new bucket. Its methods go straight to the server, so a proxy's faults do not affect them."""

    def __init__(self, server):
        self.server, self.name = server, f"test-{secrets.token_hex(4)}"
        self.url = f"s3://{self.name}"
        self._request("PUT", "")

    def _request(self, method, target, body=b""):
        status, reply = self.server.request(method, f"/{self.name}{target}", body)
        assert status < 300, f"{method} {target}: {status} {reply}"
        return reply

    def get(self, key):
        return self._request("GET", f"/{quote(key)}")

    def put(self, key, data):
        self._request("PUT", f"/{quote(key)}", data)

    def delete(self, key):
        self._request("DELETE", f"/{quote(key)}")

    def keys(self, prefix=""):
        """Return the keys that start with `prefix`, in order."""
        found = []
        while page := self._list(f"list-type=2&prefix={quote(prefix)}&start-after={quote(''.join(found[-1:]))}"):
            found += page
        return found

    def unfinished_uploads(self):
        """Return the keys of the multipart uploads that were neither completed nor aborted."""
        return self._list("uploads=")

    def _list(self, query):
        return [each.text for each in ElementTree.fromstring(self._request("GET", f"?{query}")).findall(".//{*}Key")]

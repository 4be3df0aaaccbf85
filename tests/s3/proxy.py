"""A loopback proxy in front of the S3 server, which injects the faults of a real service.

    held = proxy.hold("PUT", r"iter_0000004.*distcp")
    held.wait()                                    # the request has arrived, and the server has not seen it
    held.release(forward=False)

A rule applies to requests whose method matches `method` and whose path and query contain `path`; both are regular
expressions. It ignores the first `skip` of them, and applies to `times` more, or to all if that is None.
"""

import contextlib
import http.client
import http.server
import re
import socket
import socketserver
import threading
import time
from dataclasses import dataclass
from urllib.parse import unquote

from .namespace import CURRENT, inside
from .server import DEADLINE_S, signed

STATUSES = {"SlowDown": 503, "InternalError": 500, "ExpiredToken": 400, "AccessDenied": 403}
STATUSES |= {"ConditionalRequestConflict": 409, "RequestTimeout": 400, "InvalidRequest": 400}
STATUSES |= {"InvalidObjectState": 403, "BlobArchived": 409, "PreconditionFailed": 412}
CONDITIONS = ("if-match", "if-none-match")


@dataclass
class Request:
    method: str
    target: str
    headers: dict
    status: int | None = None
    """The status of the reply, also of one that was lost."""


class Rule:
    """One fault. `hits` counts the requests that it has affected."""

    def __init__(self, kind, method, path, times, skip=0, value=None):
        self.kind, self.value, self.hits = kind, value, 0
        self._method, self._path, self._times, self._skip = method, path, times, skip
        self._changed, self._released, self._forward = threading.Condition(), threading.Event(), True

    def takes(self, request):
        if not re.fullmatch(self._method, request.method) or not re.search(self._path, unquote(request.target)):
            return False
        with self._changed:
            self._skip -= 1
            if self._skip >= 0 or self.hits == self._times or self._released.is_set():
                return False
            self.hits += 1
            self._changed.notify_all()
            return True

    def wait(self, hits=1):
        """Wait until the rule has affected that many requests."""
        with self._changed:
            is_reached = self._changed.wait_for(lambda: self.hits >= hits, DEADLINE_S)
        assert is_reached, f"only {self.hits} of {hits} requests matched {self._method} {self._path}"

    def release(self, forward=True):
        """End the rule. Held requests go on to the server, or are dropped with their connections."""
        if not self._released.is_set():
            self._forward = forward
            self._released.set()

    def lets_through(self):
        self._released.wait()  # at the latest, the proxy releases its rules when it closes
        return self._forward


class Proxy:
    def __init__(self, server):
        self.server, self.rules, self.requests = server, [], []

        self._namespaces, self._listeners, self._port = [CURRENT], [], 0
        self.up()
        self.endpoint = f"http://127.0.0.1:{self._port}"

    def hold(self, method="PUT", path="", times=None, skip=0):
        """Keep requests from the server until the rule is released."""
        return self._add("hold", method, path, times, skip)

    def throttle(self, bytes_per_s, method="PUT", path="", times=None, skip=0):
        """Receive each request's body at that rate."""
        return self._add("throttle", method, path, times, skip, bytes_per_s)

    def refuse(self, code, method=".*", path="", times=None, skip=0):
        """Answer with an error of `STATUSES`, such as SlowDown or ExpiredToken, without asking the server."""
        return self._add("refuse", method, path, times, skip, (STATUSES[code], code))

    def lose_reply(self, method="PUT", path="", times=1, skip=0):
        """Let the server carry out the request, and close the connection instead of replying."""
        return self._add("lose_reply", method, path, times, skip)

    def drop_conditions(self, method="PUT", path="", times=None, skip=0):
        """Remove If-Match and If-None-Match, like a store that ignores them."""
        return self._add("drop_conditions", method, path, times, skip)

    def refuse_quoted_etags(self):
        """Fail each If-Match whose ETag has quotes, like Ceph's gateway."""
        return self._add("refuse_quoted_etags", "PUT", "", None)

    def answer(self, body, method, path=""):
        """Answer with the status 200 and `body`, without asking the server."""
        return self._add("answer", method, path, None, 0, body)

    def limit_pages(self, keys):
        """Let each page of a listing have at most that many keys."""
        return self._add("limit_pages", "GET", "list-type=2", None, 0, keys)

    def _add(self, *arguments):
        self.rules.append(rule := Rule(*arguments))
        return rule

    def listen_in(self, namespace):
        """Also serve `endpoint` on the loopback of another namespace, such as /run/netns/NAME."""
        self._namespaces.append(namespace)
        self._listen(namespace)

    def _listen(self, namespace):
        with inside(namespace):
            listener = _Listener(("127.0.0.1", self._port), _Handler)
        listener.proxy, listener.connections, self._port = self, set(), listener.server_address[1]
        self._listeners.append(listener)
        threading.Thread(target=listener.serve_forever, args=(0.05,), daemon=True).start()

    def up(self):
        for namespace in self._namespaces:
            self._listen(namespace)

    def down(self):
        """Break all connections and refuse new ones, until `up`. Held requests are dropped."""
        for listener in self._listeners:
            listener.shutdown()
            listener.socket.close()
            for connection in [*listener.connections]:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
        for rule in self.rules:
            if rule.kind == "hold":
                rule.release(forward=False)
        while self._listeners:
            self._listeners.pop().server_close()  # joins the handlers


class _Listener(socketserver.ThreadingTCPServer):
    allow_reuse_address, request_queue_size = True, 256

    def process_request(self, request, client_address):
        self.connections.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request):
        self.connections.discard(request)
        super().shutdown_request(request)


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def handle(self):
        with contextlib.suppress(OSError, http.client.HTTPException):  # tests kill clients
            super().handle()

    def log_message(self, *_):
        pass

    def _serve(self):
        proxy = self.server.proxy
        request = Request(self.command, self.path, {name.lower(): value for name, value in self.headers.items()})
        proxy.requests.append(request)
        rules = {rule.kind: rule for rule in [*proxy.rules] if rule.takes(request)}
        body = self._receive(int(request.headers.get("content-length", 0)), rules.get("throttle"))
        if "hold" in rules and not rules["hold"].lets_through():
            raise ConnectionAbortedError
        if "refuse" in rules:
            request.status, code = rules["refuse"].value
            data = f"<Error><Code>{code}</Code><Message>Injected by the test.</Message></Error>".encode()
            headers = {"Content-Type": "application/xml"}
        elif "answer" in rules:
            request.status, headers, data = 200, {}, rules["answer"].value
        elif "refuse_quoted_etags" in rules and request.headers.get("if-match", "").startswith('"'):
            request.status, headers, data = 412, {}, b"<Error><Code>PreconditionFailed</Code></Error>"
        else:
            request.status, headers, data = self._forward(request, body, rules)
        if "lose_reply" in rules:
            raise ConnectionAbortedError
        self.send_response_only(request.status)
        for name, value in ({"Content-Length": str(len(data))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if request.method == "HEAD" else data)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _serve

    def _receive(self, size, throttle):
        parts = []
        while size:
            if not (part := self.rfile.read(min(size, max(throttle.value // 20, 1)) if throttle else size)):
                raise ConnectionAbortedError
            parts.append(part)
            size -= len(part)
            time.sleep(len(part) / throttle.value if throttle else 0)
        return b"".join(parts)

    def _forward(self, request, body, rules):
        target, headers = request.target, request.headers
        if "limit_pages" in rules:
            target = re.sub(r"&max-keys=\d+", "", target) + f"&max-keys={rules['limit_pages'].value}"
        if "drop_conditions" in rules:
            headers = {name: value for name, value in headers.items() if name not in CONDITIONS}
        if (target, headers) != (request.target, request.headers):
            headers = signed(request.method, target, headers["host"], headers)
        connection = http.client.HTTPConnection(self.server.proxy.server.address, timeout=DEADLINE_S)
        with contextlib.closing(connection):
            connection.request(request.method, target, body, headers)
            reply = connection.getresponse()
            kept = {name: value for name, value in reply.getheaders() if name != "Transfer-Encoding"}
            return reply.status, kept, reply.read()

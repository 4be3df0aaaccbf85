"""A webhook on loopback that records what it receives."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SECRET = "T0B0s3cretT0ken"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append((self.path, self.headers))
        self.server.messages.append(body)
        if self.server.status is None:
            self.server.closing.wait(600)
            return
        self.send_response(self.server.status, self.path)  # a server may repeat the URL
        self.send_header("Location", "/moved")
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def webhook(status=200):
    """Yield a server with `url`, `messages` and `events()`. With `status` None, it never answers."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.status, server.messages, server.requests, server.closing = status, [], [], threading.Event()
        server.url = f"http://127.0.0.1:{server.server_port}/services/{SECRET}"
        server.events = lambda: [event["event"] for message in server.messages for event in message["events"]]
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
            thread.join()

"""Runs in a guest, and serves one request for each connection. Both directions carry one line of JSON."""

import json
import socketserver
import subprocess
import sys
from pathlib import Path


def run(command):
    done = subprocess.run(["bash", "-c", command], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    return done.returncode, done.stdout, done.stderr


def read(path):
    """Tests poll files, and starting `cat` each time would take much of a guest's CPU time."""
    try:
        return Path(path).read_text(errors="replace")
    except FileNotFoundError:
        return ""


class Request(socketserver.StreamRequestHandler):
    def handle(self):
        operation, argument = json.loads(self.rfile.readline())
        result = {"run": run, "read": read}[operation](argument)
        self.wfile.write(json.dumps(result).encode() + b"\n")


if __name__ == "__main__":
    with socketserver.TCPServer((sys.argv[1], int(sys.argv[2])), Request) as server:
        print("READY", flush=True)
        server.serve_forever()

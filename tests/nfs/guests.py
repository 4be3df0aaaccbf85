"""Machines with their own Linux kernels, caches and locks, that share a directory over real NFS.

Each guest is a process of User-Mode Linux, which needs neither KVM nor a module of the host. It sees the host's files
read-only. Guest 0 exports /mnt/disk, and the others mount that as /mnt/v3 and /mnt/v4. Their network is a bridge in a
private namespace.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ..s3.namespace import new_namespace

PACKAGES = Path(__file__).resolve().parents[2] / "build/nfs/root"
KERNEL = PACKAGES / "usr/bin/linux.uml"
PORT = 7000
WITHIN_S = 1200.0
"""A guest's system calls and page faults are so slow that importing torch takes minutes on a busy host."""


def wait_until(condition, what):
    deadline = time.monotonic() + WITHIN_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {WITHIN_S:g} s: {what}"
        time.sleep(2)
    return value


def _ip(words):
    subprocess.run(["ip", *words.split()], check=True)


class Guest:
    """The machine `nNUMBER`. Creating it switches it on."""

    def __init__(self, number, folder, *hardware):
        self.name = f"n{number}"
        self.address = f"10.77.0.1{number}"
        self._console = folder / f"{self.name}.console"
        _ip(f"tuntap add tap{number} mode tap")
        _ip(f"link set tap{number} master lan up")
        command = [
            KERNEL,
            *hardware,
            f"uml_dir={folder}",
            f"vec0:transport=tap,ifname=tap{number},mac=02:00:00:00:00:1{number}",
            *("root=/dev/root", "rootfstype=hostfs", "ro"),
            *("quiet", "con=null", "con0=null,fd:1"),
            f"init={Path(__file__).with_name('guest-init.sh')}",
            *(f"PACKAGES={PACKAGES}", f"VENV={sys.prefix}", f"NODE={number}", f"PORT={PORT}"),
        ]
        with self._console.open("a") as console:
            self._kernel = subprocess.Popen(
                command,
                env=os.environ | {"TMPDIR": "/dev/shm"},  # for the guest's memory
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def wait_ready(self):
        def is_ready():
            assert self._kernel.poll() is None, self._console.read_text()
            return "READY" in self._console.read_text()

        wait_until(is_ready, f"{self.name} boots; see {self._console}")

    def _request(self, operation, argument):
        with socket.create_connection((self.address, PORT), WITHIN_S) as connection, connection.makefile() as answer:
            connection.sendall(json.dumps([operation, argument]).encode() + b"\n")
            return json.loads(answer.readline())

    def run(self, command):
        """Run a shell command, which must succeed, and return its output."""
        code, stdout, stderr = self._request("run", command)
        assert code == 0, f"{command} on {self.name}: {stdout}{stderr}"
        return stdout

    def read(self, path):
        """Return the text of a file, or an empty string if it is missing."""
        return self._request("read", path)

    def power_off(self):
        """Stop the kernel at once. It closes no connection, releases no lock and writes back nothing."""
        if self._kernel.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._kernel.pid, signal.SIGKILL)
            self._kernel.wait(WITHIN_S)


@contextmanager
def nfs_cluster(folder):
    """Yield the file server, followed by three clients."""
    disk = folder / "disk"
    subprocess.run(["mkfs.ext4", "-qF", disk, "1G"], check=True)
    with new_namespace(), ExitStack() as stack:
        stack.callback(disk.unlink)
        # Without an address of its own, the bridge would take that of a port, and change it when ports are added.
        _ip("link add lan address 02:00:00:00:00:01 up type bridge")
        _ip("address add 10.77.0.1/24 dev lan")

        def boot(number, *hardware):
            guest = Guest(number, folder, *hardware)
            stack.callback(guest.power_off)
            return guest

        server = boot(0, "mem=256M", f"ubdb={disk}")
        server.wait_ready()
        clients = [boot(number, "mem=1500M") for number in (1, 2, 3)]
        for client in clients:
            client.wait_ready()
        yield server, *clients

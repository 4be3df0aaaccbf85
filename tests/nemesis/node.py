"""One node: a machine with its own address, host name, boot ID, local disk, /dev/shm and temporary directory."""

import os
import signal
import socket
import subprocess
import threading
import time
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from perdure.worker_runtime.agent.processes.tree import read_entry, send

from ..s3.namespace import inside
from ..warm import WarmPopen
from .history import Exit
from .storage import Disk
from .waiting import DEADLINE_S, wait_until

TEMPLATES = f"{__package__}.warm_starts"
"""The module that serves the templates. Their command lines contain its name."""
BOOT = f"from {TEMPLATES} import boot_node; boot_node()"


class Process(NamedTuple):
    """A live process of a node."""

    node: str
    pid: int
    start: int
    command: str
    parent: int

    @property
    def is_frozen(self) -> bool:
        try:
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
        except OSError:
            return False

    def send(self, number: int) -> bool:
        """Send a signal, and return whether the process still existed."""
        return send((self.pid, self.start), number)


class Node:
    """A node, which can be booted again with new disks. `in_use` is held by the action that makes it fail.

    Args:
        folder: Receives the node's disks.
        network: The path of its network namespace.
        local: Where the job expects the local disk.
        popen: Forks the node's first process.
        exits: Receives the exits of its agents.
        site: The `Site` of a Bridge seed, on which the agents then work and write their output.
    """

    def __init__(
        self, name, *, folder: Path, network: str, local: Path, popen, env, output: Path, exits, site=None
    ) -> None:
        self.name = name
        self.in_use = threading.Lock()
        self.agent: subprocess.Popen | None = None
        self._folder = folder
        self._network = network
        self._local = local
        self._popen = popen
        self._env = env | {"PERDURE_NODE": name}
        self._output = output
        self._exits = exits
        self._site = site
        self._agent_lock = threading.Lock()
        self.boot()

    def boot(self) -> None:
        boot_id = str(uuid.uuid4())
        folder = self._folder / boot_id
        self.disk = Disk(folder / "local")
        self.memory = Disk(folder / "shm")
        self.temporary = Disk(folder / "tmp")
        (folder / "boot_id").write_text(f"{boot_id}\n")
        mounts = [
            *(self.disk.path, self._local),
            *(self.memory.path, "/dev/shm"),
            *(self.temporary.path, self._env["TMPDIR"]),
            *(folder / "boot_id", "/proc/sys/kernel/random/boot_id"),
        ]
        if self._site:
            mounts += [self._site.view_of(self.name), self._site.path]
        self._requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [self._popen.python, "-P", "-c", BOOT, theirs.fileno(), self.name, *mounts]
            self._first = self._start(self._popen, command, self._output, pass_fds=[theirs.fileno()])
        self._requests.settimeout(DEADLINE_S)
        assert self._requests.recv(16), f"{self.name} has not booted; see {self._output}"
        self._mounts = os.readlink(f"/proc/{self._first.pid}/ns/mnt")
        self.is_on = True

    def _start(self, popen, command, output_path: Path, **options) -> subprocess.Popen:
        with inside(self._network), open(output_path, "ab") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            return popen(command, env=self._env, start_new_session=True, **streams, **options)

    def start_agent(self, command) -> None:
        """Start `perdure run`, unless another thread has just done so."""
        requests = self._requests

        class OnThisNode(WarmPopen):
            python = self._popen.python
            imports = self._popen.imports

            def template(self, env):
                return requests

        with self._agent_lock:
            if self.agent is not None:
                return
            if self._site:
                self.agent = self._start(OnThisNode, command, self._site.output_of(self.name), cwd=self._site.path)
            else:
                self.agent = self._start(OnThisNode, command, self._output)

    @contextmanager
    def read_only(self, directory: Path):
        """Let this node alone find `directory` read-only, until it reboots at the latest. Open files stay writable."""
        first = self._first
        mount = ["nsenter", f"--mount=/proc/{first.pid}/ns/mnt", "mount", "--no-mtab"]
        draft = self._folder / f"read-only-{uuid.uuid4()}"  # a mount with open files could not be made read-only
        draft.mkdir()
        subprocess.run([*mount, "--bind", "--read-only", directory, draft], check=True)
        subprocess.run([*mount, "--move", draft, directory], check=True)
        try:
            yield
        finally:
            if first.poll() is None:
                subprocess.run([*mount[:2], "umount", "--no-mtab", "--lazy", directory], check=True)

    def has_agent(self) -> bool:
        """Return whether the agent is running. If it has exited, record that."""
        with self._agent_lock:
            if self.agent is not None and self.agent.poll() is not None:
                self._exits.append(Exit(time.time(), self.name, self.agent.returncode))
                self.agent = None
            return self.agent is not None

    def await_exit(self) -> None:
        wait_until(lambda: not self.has_agent(), f"the exit of the agent of {self.name}")

    def processes(self) -> list[Process]:
        """Return the job's processes, which excludes the templates."""
        return [process for process in self._all_processes() if TEMPLATES not in process.command]

    def _all_processes(self) -> list[Process]:
        found = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):  # the process has exited
                if os.readlink(f"/proc/{pid}/ns/mnt") == self._mounts and (entry := read_entry(pid)):
                    command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").strip()
                    found.append(Process(self.name, pid, entry.start, command, entry.parent))
        return found

    def power_off(self) -> None:
        """Kill all processes, so that none sees another one die."""

        def kill_all():
            processes = self._all_processes()
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for process in processes:
                    process.send(number)
            return not processes

        wait_until(kill_all, f"the death of all processes of {self.name}", poll_s=0.01)
        self._first.wait(DEADLINE_S)
        self._requests.close()
        self.is_on = False
        self.await_exit()

    def leftovers(self) -> list[str]:
        """Return the job's processes, shared memory and temporary files."""
        found = [f"process {process.pid} ({process.command[:200]})" for process in self.processes()]
        for disk in (self.memory, self.temporary):
            found += [f"{disk.path.name}/{name}" for name in os.listdir(disk.path) if "perdure" in name]
        return [f"{self.name}: {text}" for text in found]

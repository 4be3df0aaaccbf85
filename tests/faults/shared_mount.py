"""A site's shared file system, which stalls as Lustre does at a failover. Needs root and bindfs.

    def test_a_stall(shared_mount, launch):      # in this order, so that the mount outlives the job
        job = launch(nodes=("n0", "n1"), prefixes=shared_mount.prefixes("controller", "n0", "n1"))
        job.wait_round(0)
        with shared_mount.stalled():
            job.wait_log(...)

The job sees the test's whole `tmp_path` through one FUSE mount: its script, its working directory, its checkpoints, its
run directory and its output. The test itself sees the files directly, so it never blocks. Each prefix makes a mount
namespace, so these jobs have no warm start.

To stall one node only, give it a server of its own with `prefixes(..., apart=["n1"])`, and call `stalled("n1")`.
"""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ..nemesis.waiting import wait_until
from .processes import state_of

NO_CACHE = "attr_timeout=0,entry_timeout=0,negative_timeout=0"
"""Every lookup reaches the server, so the first access after the start of a stall blocks."""
ENTER = 'mount --bind "$1" "$2" && cd "$PWD" && exec >>"$3" 2>&1 && shift 3 && exec "$@"'
"""Puts the mount in the directory's place, and opens the working directory and the output again through it."""
COMMON = ""
"""The name of the server for all nodes that have none of their own."""


class FileServer:
    """A bindfs process that serves `files` at `view`. Its clients wait while it is stopped."""

    def __init__(self, files: Path, env: dict[str, str] | None = None) -> None:
        self.view = Path(tempfile.mkdtemp(prefix="view-"))
        command = ["bindfs", "-f", "--multithreaded", "-o", NO_CACHE, files, self.view]
        self._process = subprocess.Popen(command, env=env)
        wait_until(lambda: self.view.is_mount() or self._process.poll() is not None, "the mount of bindfs")
        if self._process.returncode is not None:
            self.view.rmdir()
            pytest.skip(f"bindfs does not work here: exit code {self._process.returncode}")

    def stall(self) -> None:
        self._process.send_signal(signal.SIGSTOP)
        wait_until(lambda: state_of(self._process.pid) == "T", "the stop of bindfs", poll_s=0.002)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._process.kill()
        self._process.wait(120)
        subprocess.run(["umount", "-l", self.view], check=True)
        self.view.rmdir()


class SharedMount:
    """Serves the directory `files` to a job's processes, under its own path."""

    def __init__(self, files: Path) -> None:
        if os.geteuid() != 0 or not shutil.which("bindfs"):
            pytest.skip("needs root and bindfs")
        self.files = files
        self._servers: dict[str, FileServer] = {}

    def prefixes(self, *names: str, apart: Collection[str] = ()) -> dict[str, list[str]]:
        """Return the `prefixes` of a `Job` for these nodes, or for "controller".

        apart: the names that get a server of their own. Its file locks are separate from those of the others.
        """
        return {name: self.prefix(f"{name}.output", server=name if name in apart else COMMON) for name in names}

    def prefix(self, output: str, *, server: str = COMMON) -> list[str]:
        """Return the words that run a command on the mount. It appends to `output`, in its working directory."""
        if server not in self._servers:
            self._servers[server] = FileServer(self.files)
        view = self._servers[server].view
        return ["unshare", "--mount", "sh", "-c", ENTER, "sh", str(view), str(self.files), output]

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Put the mount in the directory's place for all processes. This allows warm starts, but blocks the test."""
        self._servers[COMMON] = FileServer(self.files)
        subprocess.run(["mount", "--bind", self._servers[COMMON].view, self.files], check=True)
        try:
            yield
        finally:
            subprocess.run(["umount", "-l", self.files], check=True)

    @contextmanager
    def stalled(self, *names: str) -> Iterator[None]:
        """Block every access by the nodes `names`, which have servers of their own, or by all nodes."""
        with ExitStack() as resuming:
            for name in names or self._servers:
                resuming.callback(self._servers[name].resume)
                self._servers[name].stall()
            yield

    def close(self) -> None:
        for server in self._servers.values():
            server.close()


@pytest.fixture
def shared_mount(tmp_path: Path) -> Iterator[SharedMount]:
    mount = SharedMount(tmp_path)
    yield mount
    mount.close()

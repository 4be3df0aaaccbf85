"""The shared file system of a Bridge seed. Only for use inside the sandbox."""

from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from ..storage import Disk, DurableDisk, FileServer


class RunFiles(NamedTuple):
    """The run directory. The nodes and the test use the same path, but only the nodes go through a file server."""

    path: Path

    @property
    def files(self) -> Path:
        return self.path


class Site:
    """One mount with the working directory, the script, the data, the checkpoints, the run directory and the output.

    The nodes see it at `path` through a file server. The test sees the files themselves there, so it never blocks.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "site"
        self.disk = Disk(self.path)
        self.scratch = DurableDisk(self.path / "scratch")
        """A directory with a quota of its own."""
        self.run_dir = RunFiles(self.path / "run")
        self.outputs = self.path / "outputs"
        self.apart: str | None = None
        """The node that uses the second server, so that it can stall alone. Its file locks are then local to it."""
        self.run_dir.path.mkdir()
        self.outputs.mkdir()
        self._common_server = FileServer(self.path, folder / "common")
        self._second_server = FileServer(self.path, folder / "second")

    def view_of(self, node: str) -> Path:
        """Return the mount that `node` gets at `path` when it boots."""
        if node == self.apart:
            return self._second_server.view
        return self._common_server.view

    def output_of(self, node: str) -> Path:
        """Return the path through which the test opens the output of an agent for it."""
        return self.view_of(node) / self.outputs.name / f"{node}.output"

    @contextmanager
    def stalled(self, *, only_apart: bool):
        with ExitStack() as stalls:
            stalls.enter_context(self._second_server.frozen())
            if not only_apart:
                stalls.enter_context(self._common_server.frozen())
            yield

"""The directory through which the nodes of a self-test coordinate.

Every node announces itself with a file. Node 0 leads: it publishes an order that names the job to run now, or the exit
code. The other nodes follow the order, and leave a second file when they exit. Each file has a single writer.
"""

import re
from contextlib import suppress
from pathlib import Path

import msgspec

from ...protocol.host.files import delete_tree, write_atomic
from ...protocol.host.lookup import refresh_lookup
from ...worker_runtime.selftest.cases import SelftestJob

DEFAULT_PARENT = "perdure-runs"
_OWN_ENTRY = re.compile(r"node-\d+\.json|order\.json|left-\d+|job-\d+(\.node-\d+\.log)?")


class SelftestNode(msgspec.Struct, frozen=True):
    """One node of a self-test, as it announces itself to node 0 and appears in the JSON report."""

    name: str
    nproc: int
    backend: str
    versions: dict[str, str]


class LeaderOrder(msgspec.Struct, frozen=True):
    """What all nodes of a self-test are to do now: run `job`, or exit with `exit_code` if there is no job."""

    job: SelftestJob | None = None
    world_size: int = 0
    exit_code: int = 0


class SharedDirectory:
    """The directory through which the nodes of one self-test coordinate. It also holds its jobs' run directories."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def announce(self, index: int, node: SelftestNode) -> None:
        """Create the self-test's shared directory, and in it the file that announces this node.

        Raises:
            FileExistsError: Another self-test has used the directory.
            OSError: The directory cannot be written.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(self.path / f"node-{index}.json", msgspec.json.encode(node), replace=False)

    def node(self, index: int) -> SelftestNode | None:
        """Return the self-test node with this index, or None if it has not announced itself."""
        return self._read(f"node-{index}.json", SelftestNode)

    def publish(self, order: LeaderOrder) -> None:
        write_atomic(self.path / "order.json", msgspec.json.encode(order))

    def order(self) -> LeaderOrder | None:
        """Return what node 0 has ordered the self-test's nodes to do, or None if there is none yet."""
        return self._read("order.json", LeaderOrder)

    def leave(self, index: int) -> None:
        """Record that this node has ended all of its processes and will not use the self-test's directory again."""
        with suppress(OSError):
            (self.path / f"left-{index}").touch()

    def departed(self) -> set[int]:
        """Return the indexes of the nodes that have left the self-test."""
        return {int(each.name.removeprefix("left-")) for each in self.path.glob("left-*")}

    def clean(self, *, keep_logs: bool) -> None:
        """Delete the self-test's checkpoints and, unless `keep_logs`, its directory and an empty `perdure-runs`."""
        for checkpoints in self.path.glob("job-*/checkpoints"):
            delete_tree(checkpoints)
        if keep_logs:
            return
        for entry in list(self.path.glob("*")):
            if _OWN_ENTRY.fullmatch(entry.name):  # without Slurm, the directory may have existed before
                delete_tree(entry)
        with suppress(OSError):
            self.path.rmdir()
            if self.path.parent.name == DEFAULT_PARENT:
                self.path.parent.rmdir()

    def _read[T](self, name: str, kind: type[T]) -> T | None:
        refresh_lookup(self.path / name)
        try:
            return msgspec.json.decode((self.path / name).read_bytes(), type=kind)
        except OSError:  # not there yet, or replaced while it was open (ESTALE on NFS)
            return None

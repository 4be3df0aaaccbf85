"""Carries out the outages of a Bridge seed."""

import time
from contextlib import ExitStack, contextmanager

from ..actions import Injection
from ..schedule import TIMEOUT_S, Kind

FREE_BYTES = {
    Kind.FILL_DURABLE: (0, 0, 20_000, 100_000),
    Kind.FILL_SITE: (0, 0, 20_000),
    Kind.FILL_LOCAL: (100_000, 200_000),
}
"""With a little room, a checkpoint fails only after some of its files.

Without any in /dev/shm, Python cannot create a lock, so Bridge itself cannot start a training.
"""


class LastingOutage(Injection):
    """An outage from one episode until a later one. Each kind's method returns a context manager."""

    def applied(self):
        return getattr(self, self.planned.kind.value)()

    def fill_durable(self):
        """Fill only the file system of `save`."""
        return self._filled([self.cluster.site.scratch])

    def fill_site(self):
        """Use up the one quota of `save`, TensorBoard's files, the run directory and the output."""
        return self._filled([self.cluster.site.disk])

    def fill_local(self):
        """Fill the /dev/shm of one or all nodes, which has the tier that `replication` implies."""
        nodes = self.random.choice([self.cluster.nodes, [self.random.choice(self.cluster.nodes)]])
        return self._filled([node.memory for node in nodes], nodes=tuple(node.name for node in nodes))

    @contextmanager
    def _filled(self, disks, **details):
        free_bytes = self.random.choice(FREE_BYTES[self.planned.kind])
        with self._recorded(text=f"with {free_bytes} bytes left", **details), ExitStack() as full_disks:
            for disk in disks:
                full_disks.enter_context(disk.full(free_bytes))
            yield

    @contextmanager
    def read_only_node(self):
        """Make `save` read-only on one node that has a rank."""
        cluster = self.cluster
        name = self._choose(self._ranks()).node
        (node,) = (node for node in cluster.nodes if node.name == name)
        with self._recorded(nodes=(name,)), node.read_only(cluster.home / "save"):
            yield


class PassingOutage(Injection):
    """An outage that is an action of one episode."""

    def stall_site(self) -> None:
        """Block every access to the shared file system."""
        with self._recorded(), self.cluster.site.stalled(only_apart=False):
            self._let_fault_last()

    def stall_one_node(self) -> None:
        site = self.cluster.site
        with self._recorded(nodes=(site.apart,)), site.stalled(only_apart=True):
            self._let_fault_last()

    def silence_nodes(self) -> None:
        """Cut two or all nodes off, as a switch's reboot does. NCCL's fabric and the storage keep working."""
        cluster = self.cluster
        nodes = self.random.sample(cluster.nodes, self.random.choice([2, 2, len(cluster.nodes)]))
        names = tuple(sorted(node.name for node in nodes))
        with self._recorded(nodes=names, hits_controller=any(map(self._may_lead, nodes))):
            for name in names:
                cluster.network.cut(name)
            self._let_fault_last()
            for name in names:
                cluster.network.reconnect(name)
            time.sleep(TIMEOUT_S)  # TCP may stay silent for a while; see `partition`

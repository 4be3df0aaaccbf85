"""Fills `save` or the nodes' /dev/shm, from one episode of a Bridge seed until a later one."""

from contextlib import ExitStack, contextmanager

from ..actions import Injection
from ..schedule import Kind

FREE_BYTES = {Kind.FILL_DURABLE: (0, 0, 20_000, 100_000), Kind.FILL_LOCAL: (100_000, 200_000)}
"""With a little room, a checkpoint fails only after some of its files.

Without any in /dev/shm, Python cannot create a lock, so Bridge itself cannot start a training.
"""


class Filling(Injection):
    """FILL_DURABLE, or FILL_LOCAL for the tier that `replication` implies."""

    @contextmanager
    def applied(self):
        cluster = self.cluster
        nodes = []
        disks = [cluster.durable]
        if self.planned.kind is Kind.FILL_LOCAL:
            nodes = self.random.choice([cluster.nodes, [self.random.choice(cluster.nodes)]])
            disks = [node.memory for node in nodes]
        free_bytes = self.random.choice(FREE_BYTES[self.planned.kind])
        names = tuple(node.name for node in nodes)
        with self._recorded(nodes=names, text=f"with {free_bytes} bytes left"), ExitStack() as full_disks:
            for disk in disks:
                full_disks.enter_context(disk.full(free_bytes))
            yield

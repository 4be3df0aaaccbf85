"""The columns of `goodput.py`. Each is a workload with a fault rate, and differs from the column `ddp` in one way."""

from typing import NamedTuple

RANKS = 2
DURABLE_BYTES_PER_S = 10_000_000


class Workload(NamedTuple):
    """A variant of the training.

    step_s: the approximate time of a step, from which checkpoint intervals and limits are derived.
    waits: the wait in each forward pass, as a multiple of `--wait`.
    durable_interval: if not 0, each system also saves to slow storage after this many steps.
    """

    name: str
    title: str
    steps: int
    step_s: float = 0.2
    waits: int = 1
    width: int = 1000
    layers: int = 4
    is_sharded: bool = False
    durable_interval: int = 0

    @property
    def rank_bytes(self) -> int:
        """The size of a rank's parameters and AdamW moments."""
        return 3 * 4 * self.layers * self.width * (self.width + 1) // (RANKS if self.is_sharded else 1)


DDP = Workload("ddp", "DDP", 200)
FSDP = Workload("fsdp", "FSDP2", 120, step_s=0.25, is_sharded=True)
LARGE = Workload("large", "480 MB of state", 30, step_s=1.0, waits=4, width=2000, layers=10)
SLOW = Workload("slow", "Slow storage", 150, durable_interval=40)
WORKLOADS = {each.name: each for each in (DDP, FSDP, LARGE, SLOW)}


class Column(NamedTuple):
    """mtbf_s: the mean time between faults, or 0 for no faults."""

    workload: Workload
    mtbf_s: float

    @property
    def faults(self) -> str:
        return f"SIGKILL every {self.mtbf_s:g} s" if self.mtbf_s else "no faults"

    @property
    def steps(self) -> int:
        """The length of the training, which is about a whole number of periods between faults."""
        if self.mtbf_s in (0, 10):
            return self.workload.steps
        periods = {30: 2, 120: 1}.get(self.mtbf_s, 4)
        return round(periods * self.mtbf_s / self.workload.step_s)


COLUMNS = {"no-faults": Column(DDP, 0)} | {name: Column(each, 10) for name, each in WORKLOADS.items()}

"""A job whose checkpoints take a known time."""

import msgspec

from perdure.controller.core.state.events import StopAsked, Tick
from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.reports.rescue import RescueOffer, RescueOrder

from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness

WARNING = StopAsked(75, "SIGUSR1", "n0")
TERM = StopAsked(143, "SIGTERM", "n0")
TIERS = {"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 10}


class SlowJob(SavingHarness):
    def __init__(self, **settings) -> None:
        super().__init__((1, 1), msgspec.structs.replace(BOTH, **{"non_persistent_local_ckpt_dir": None, **settings}))
        self.open()

    def sleep(self, seconds: float) -> None:
        until = self.now + seconds
        while (deadline := self.job.deadline()) is not None and deadline < until:
            self.wait()
        self.do(Tick(), until - self.now)

    def shards(self, step: int, event: SaveEvent, tier: Tier = DURABLE, ranks=(0, 1), **fields) -> None:
        for rank in ranks:
            node = f"host{rank}" if tier is LOCAL else ""
            self.report_saves(f"n{rank}", self.save_report(self.save(step), event, tier, rank, node, **fields))

    def writes(self, step: int, whole_s: int, until_s: int | None = None, since_s: int = 0, **fields) -> None:
        """Write a durable checkpoint that takes `whole_s`, or the given part of it."""
        for at in range(since_s + 10, (until_s or whole_s) + 1, 10):
            self.sleep(10)
            event = SaveEvent.WRITTEN if at == whole_s else SaveEvent.PROGRESS
            self.shards(step, event, nbytes=at, total_bytes=whole_s, seconds=at, write_s=at, **fields)
        for order in self.orders("n0").commit:
            self.report_saves("n0", self.save_report(order.save, SaveEvent.COMMITTED, DURABLE, seconds=0.0))

    def stops_after(self, step: int, request: StopAsked) -> None:
        self.do(request)
        for slot in self.assigned:
            self.passed(slot, step - 1)

    def offers(self, step: int) -> RescueOrder:
        self.states = {slot: msgspec.structs.replace(state, rescue=None) for slot, state in self.states.items()}
        self.fault("n1/0", error=f"Error{self.index}")
        for slot in self.assigned:
            self.report(slot, rescue=RescueOffer(self.index, step))
        return self.order("n0").rescue


def measured(write_s: int, **settings) -> SlowJob:
    """Return a job with steps of 10 s that has just committed step 100."""
    job = SlowJob(**settings)
    job.sleep(1000)
    job.writes(100, write_s)
    return job

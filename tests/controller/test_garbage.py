"""The controller frees reference cycles on its own schedule."""

import gc
import weakref
from types import SimpleNamespace

import trio
import trio.testing

from perdure.controller.core.state.phase import JobPhase
from perdure.controller.garbage import INTERVAL_S, collect_garbage


class Cycle:
    def __init__(self):
        self.itself = self


def test_cycles_are_freed_every_hour_but_not_during_a_recovery():
    job = SimpleNamespace(phase=JobPhase.ABORTING)

    async def main():
        cycle = weakref.ref(Cycle())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect_garbage, job)
            await trio.sleep(1.5 * INTERVAL_S)
            assert cycle() is not None
            job.phase = JobPhase.RUNNING
            await trio.sleep(INTERVAL_S)
            assert cycle() is None
            nursery.cancel_scope.cancel()

    gc.disable()
    try:
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    finally:
        gc.enable()

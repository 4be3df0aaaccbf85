"""The agent's heartbeats, on a mock clock."""

from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

from perdure.worker_runtime.agent import heartbeats


@pytest.mark.parametrize("suspended_in", ["wait", "send"])
def test_the_ranks_silence_counts_from_the_end_of_a_suspension(monkeypatch, suspended_in):
    clock, quiet = trio.testing.MockClock(autojump_threshold=0), []
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=clock.current_time, time=lambda: 0.0))

    def send(heartbeat):
        quiet.append(heartbeat.quiet_s)
        if len(quiet) == 2 and suspended_in == "send":
            clock.jump(60)

    context, silent = mock.Mock(), mock.Mock(printed_at=lambda: 0.0)
    context.link.send_unreliable, context.machine.slots = send, {}
    context.machine.job.debugged_at = 0.0
    context.machine.job.settings = SimpleNamespace(heartbeat_interval=1, output_timeout=5, straggler_detection=False)

    async def main():
        reader = heartbeats.HeartbeatReader(context, {"n0/0": silent})
        reader.interval_changed.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.send_heartbeats)
            await trio.sleep(2.5)
            if suspended_in == "wait":
                clock.jump(60)
            while len(quiet) < 5:  # noqa: ASYNC110
                await trio.sleep(0.25)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)
    assert quiet == [1, 2, 0, 1, 2]

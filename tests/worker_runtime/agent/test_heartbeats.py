"""The agent's heartbeats, on a mock clock."""

from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from perdure.worker_runtime.agent import heartbeats
from perdure.worker_runtime.agent.heartbeats import until_next_beat_s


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


@given(st.floats(0.001, 3600), st.floats(-1e10, 1e10))
def test_alignment_never_lengthens_the_interval_and_shortens_it_by_at_most_a_quarter(
    interval_s: float, wall: float
) -> None:
    assert 0.749 * interval_s <= until_next_beat_s(interval_s, wall) <= interval_s


def test_a_thousand_agents_wake_the_controller_four_times_a_second() -> None:
    sent = [1_800_000_000 + number / 1000 for number in range(1000)]
    assert len({round(at + until_next_beat_s(30.0, at), 4) for at in sent}) == 4

"""Heartbeats of many agents are aligned, and alignment never delays one."""

from hypothesis import given
from hypothesis import strategies as st

from perdure.protocol.transport.beat_times import until_next_beat_s


@given(st.floats(0.001, 3600), st.floats(-1e10, 1e10))
def test_alignment_never_lengthens_the_interval_and_shortens_it_by_at_most_a_quarter(
    interval_s: float, wall: float
) -> None:
    assert 0.749 * interval_s <= until_next_beat_s(interval_s, wall) <= interval_s


def test_a_thousand_agents_wake_the_controller_four_times_a_second() -> None:
    sent = [1_800_000_000 + number / 1000 for number in range(1000)]
    assert len({round(at + until_next_beat_s(30.0, at), 4) for at in sent}) == 4

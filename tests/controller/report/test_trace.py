"""The trace for Perfetto."""

import itertools
import json

import pytest

from perdure.controller.report.trace import TRACKS, encode_trace


def test_the_slices_cover_the_wall_time_and_never_overlap(large_model):
    model = large_model(16, 12, '"\\\n')
    events = json.loads(encode_trace(model))["traceEvents"]
    time, incidents = ([e for e in events if e["ph"] == "X" and e["tid"] == TRACKS.index(t) + 1] for t in TRACKS[:2])
    assert sum(each["dur"] for each in time) == pytest.approx(model.goodput.wall_s * 1e6, abs=1)
    assert [each["dur"] / 1e6 for each in incidents] == pytest.approx([each.cost_s for each in model.incidents])
    for track in (time, incidents):
        assert all(a["ts"] + a["dur"] <= b["ts"] for a, b in itertools.pairwise(track))
    assert incidents[0]["args"]["node"] == model.incidents[0].node
    assert "model(batch)" in incidents[0]["args"]["stack"]
    assert [e["args"]["step"] for e in events if e["name"] == "training"] == [each.step for each in model.progress]

"""The log lines about stragglers."""

import pytest

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import StragglersSearched
from perdure.controller.core.state.stragglers import Score, Scores, Straggler

from .....mentions import Mentions
from ...harness import CoreHarness

SLOW = Straggler(2, 1.31, by_past=False, lost_s=6.1, slow_s=90.0, cause="in section forward (1.9x)")


def logged(core: CoreHarness, event: str = "straggler") -> list[Log]:
    return [said for said in core.commands if isinstance(said, Log) and said.event == event]


def test_a_straggler_is_logged_when_it_starts_and_when_it_recovers() -> None:
    core = CoreHarness().form()
    core.do(StragglersSearched(0, (SLOW,)))
    core.do(StragglersSearched(0, (Straggler(2, 1.35, by_past=False, lost_s=41.2, slow_s=610.0),)))
    core.do(StragglersSearched(0, ()))
    core.do(StragglersSearched(0, ()))
    assert [(said.rank, said.slot, said.text) for said in logged(core)] == [
        (2, "n1/0", Mentions("1.31x", "peers", "forward (1.9x)", "6.1 s in 90 s")),
        (2, "n1/0", Mentions("no longer", "41 s in 10 min")),
    ]


@pytest.mark.parametrize(
    ("slower", "by_past", "level"), [(1.4, False, "info"), (1.45, False, "warning"), (1.45, True, "warning")]
)
def test_a_speed_below_the_threshold_is_a_warning(slower: float, by_past: bool, level: str) -> None:
    core = CoreHarness().form()
    core.do(StragglersSearched(0, (Straggler(2, slower, by_past=by_past, lost_s=6.1, slow_s=90.0),)))
    assert [said.level for said in logged(core)] == [level]


def test_the_first_warning_mentions_on_straggler() -> None:
    core = CoreHarness().form()
    for slower in (1.2, 2.0, 1.0, 2.0):
        core.do(StragglersSearched(0, (Straggler(2, slower, by_past=False, lost_s=6.1, slow_s=90.0),)))
        core.do(StragglersSearched(0, ()))
    begun = [said.text for said in logged(core) if "takes" in said.text]
    assert ["on_straggler=log" in text for text in begun] == [False, True, False, False]


def test_ranks_of_one_node_are_one_line() -> None:
    core = CoreHarness((2, 2)).form()
    slow = [Straggler(rank, 1.1 + rank / 10, by_past=False, lost_s=rank, slow_s=90.0) for rank in (0, 2, 3)]
    core.do(StragglersSearched(0, tuple(slow)))
    assert [(said.rank, said.host, said.text) for said in logged(core)] == [
        (0, "host0", Mentions("1.10x", "peers", "0.0 s in 90 s")),
        (None, "host1", Mentions("ranks 2-3", "1.40x", "peers", "3.0 s in 90 s")),
    ]


def test_stragglers_are_concluded_at_the_end_of_the_round() -> None:
    core = CoreHarness().form()
    core.do(StragglersSearched(0, (SLOW,)))
    core.fault("n0/0")
    assert logged(core)[-1].text == Mentions("end of the round", "6.1 s in 90 s")
    core.do(StragglersSearched(0, (SLOW,)))
    assert len(logged(core)) == 2


def test_scores_are_logged_in_one_line_if_a_rank_is_slow() -> None:
    core = CoreHarness().form()
    fine = tuple(Score(rank, 0.99, 1.0) for rank in range(4))
    core.do(StragglersSearched(0, (), Scores(fine, (), 4, 0.0, 300.0)))
    core.do(StragglersSearched(0, (), Scores((Score(2, 0.7, None), *fine[:1]), fine[1:2], 3, 41.0, 300.0)))
    core.do(StragglersSearched(0, (), Scores((Score(0, None, 0.5),), (), 1, 0.0, 300.0)))
    assert [(said.level, said.text) for said in logged(core, "scores")] == [
        ("debug", Mentions("5 min", "rank 0 at 99 %, rank 1 at 99 %, rank 2 at 99 %, rank 3 at 99 %")),
        ("info", "stragglers cost 41 s in 5 min; relative speeds: rank 2 at 70 %, rank 0 at 99 % ... rank 1 at 99 %"),
        ("info", Mentions("5 min", "long enough", "rank 0 at 50 %")),
    ]

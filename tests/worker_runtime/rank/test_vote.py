"""All ranks get the same outcome of a vote through the store, and time alone never ends one. The ranks are threads."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
import torch.distributed as dist

from perdure.checkpoint_io.state.signed_store import sign
from perdure.protocol.reports.position import Operation
from perdure.worker_runtime.rank.vote import waits
from perdure.worker_runtime.rank.vote.store import Ending, StoreVotes
from perdure.worker_runtime.rank.vote.vote import Ballot, Vote
from perdure.worker_runtime.rank.vote.waits import (
    Activity,
    Inquiry,
    Place,
    Question,
    Reply,
    Report,
    Whereabouts,
    are_all_waiting,
)
from perdure.worker_runtime.training.loop.ranks.ends import DataEnds, Ends

HERE = Place(5, Question.UPDATE)
ALL = ((0, 2, 1),)


@pytest.fixture
def store():
    return dist.HashStore()


@pytest.fixture
def ranks(store, monkeypatch):
    """Two ranks that report only their votes, because they share one main thread."""

    def report(reporter):
        if reporter._place is None:
            return Report(Activity.WORKING)
        return Report(Activity.VOTING, reporter._place)

    monkeypatch.setattr(waits.WaitReporter, "_inspect_main_thread", report)
    monkeypatch.setattr(waits, "REPORT_EVERY_S", 0.01)
    signed = sign(store, "secret", 0)
    ranks = [StoreVotes(lambda: signed, rank, 2, [0] * 256, soft_timeout_s=0.01) for rank in range(2)]
    for rank in ranks:
        rank.reporter.start()
    yield ranks
    for rank in ranks:
        rank.reporter.stop()


def on_each(function, *columns):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(function, *columns))


def votes_of(ranks):
    votes = [Vote(may_renumber=True), Vote(may_renumber=True)]
    for vote, rank in zip(votes, ranks, strict=True):
        vote.store = rank
        vote.has_communicated = lambda: False
    return votes


def test_all_ranks_get_the_maxima_and_the_keys_do_not_pile_up(ranks, store):
    for number in range(50):
        outcomes = on_each(StoreVotes.exchange, ranks, [str(number)] * 2, [HERE] * 2, [[number, -1], [0, 7]])
        assert outcomes == [(Ending.COMPLETE, (number, 7))] * 2
    assert store.num_keys() <= 10


def test_a_late_rank_is_waited_for_far_beyond_the_limit_for_unseen_waits(ranks, monkeypatch):
    advance = Inquiry.advance
    looks = threading.Semaphore(0)

    def counted(inquiry):
        looks.release()
        return advance(inquiry)

    monkeypatch.setattr(Inquiry, "advance", counted)
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(ranks[0].exchange, "vote", HERE, [3])
        for _ in range(4):
            assert looks.acquire(timeout=60)
        assert ranks[1].exchange("vote", HERE, [4]) == early.result() == (Ending.COMPLETE, (4,))


def test_a_long_wait_is_reported_once_and_does_not_end_the_vote(ranks, monkeypatch):
    monkeypatch.setattr("perdure.worker_runtime.rank.vote.store.LONG_WAIT_S", 0.0)
    reports = queue.SimpleQueue()
    ranks[0].report_first_vote = lambda *report: reports.put(report)
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(ranks[0].exchange, "vote", HERE, [3])
        assert reports.get(timeout=60) == (HERE.step, (1,))
        assert ranks[1].exchange("vote", HERE, [4]) == early.result() == (Ending.COMPLETE, (4,))
    assert reports.empty()


def test_only_the_first_update_of_all_ranks_is_reported_as_a_complete_vote(ranks):
    reports = []
    ranks[0].report_first_vote = lambda *report: reports.append(report)
    votes = votes_of(ranks)
    for step, updates in enumerate([(False, False), (True, False), (True, True), (True, True)]):
        on_each(Vote.hold, votes, [Ballot(step, each) for each in updates])
    assert reports == [(2, ())]


def test_of_two_votes_the_earlier_one_is_abandoned(ranks):
    with ThreadPoolExecutor(1) as pool:
        updating = pool.submit(ranks[0].exchange, "update", HERE, [3])
        assert ranks[1].exchange("idle", Place(5, Question.IDLE), []).ending is Ending.ELSEWHERE
        assert ranks[1].exchange("update", HERE, [4]) == updating.result() == (Ending.COMPLETE, (4,))


def test_a_vote_is_abandoned_if_a_working_rank_has_passed_its_step(ranks):
    ranks[1].reporter.step = HERE.step + 1
    assert ranks[0].exchange("update", HERE, [3]).ending is Ending.ELSEWHERE


def test_the_votes_end_once_a_rank_has_left(ranks):
    ranks[1].reporter.leave()
    vote, _ = votes_of(ranks)
    assert vote.hold(Ballot(5)).is_alone
    assert vote.ended_from is not None


def test_a_step_is_common_if_all_ranks_update_or_none_does(ranks):
    votes = votes_of(ranks)
    for step, updates in enumerate([True, False]):
        tallies = on_each(Vote.hold, votes, [Ballot(step, updates, on_checkpoints=[rank]) for rank in range(2)])
        assert [(tally.is_alone, tally.last, tally.on_checkpoints) for tally in tallies] == [(False, step, [1])] * 2


def test_repeated_disagreements_end_the_votes(ranks):
    votes = votes_of(ranks)
    for step in range(1, 4):
        assert [vote.ended_from for vote in votes] == [None, None]
        tallies = on_each(Vote.hold, votes, [Ballot(step, on_checkpoints=[7]), Ballot(step, updates=False)])
        assert all(tally.is_alone for tally in tallies)
    assert [vote.ended_from for vote in votes] == [4, 4]


def voter(entered=8, place=HERE):
    return Report(Activity.VOTING, place, entered=(("0", entered),))


def in_all_reduce(ranks=ALL):
    return Report(Activity.IN_OPERATION, begun=(Operation("0", "", "all_reduce", 9, ranks),), entered=(("0", 9),))


def in_message(name, partner):
    return Report(Activity.IN_OPERATION, begun=(Operation("0", "", name, 0, ((partner, partner, 1),)),))


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param([voter(), in_all_reduce(), in_all_reduce()], True, id="a collective needs the voter"),
        pytest.param([voter(), in_all_reduce(), Report(Activity.WORKING)], False, id="one rank is late"),
        pytest.param([voter(9), in_all_reduce(), in_all_reduce()], False, id="the GPUs have yet to run it"),
        pytest.param([voter(), *[in_all_reduce(((1, 2, 1),))] * 2], False, id="a collective of the missing ranks"),
        pytest.param([voter(), in_message("recv", 0), in_message("recv", 1)], True, id="a chain of messages"),
        pytest.param([voter(), in_message("send", 2), in_message("recv", 1)], False, id="a message is under way"),
        pytest.param([voter(), voter(), voter(place=Place(5, Question.IDLE))], False, id="an earlier vote"),
        pytest.param([voter(), voter(), voter(place=Place(6, Question.IDLE))], True, id="a later vote"),
        pytest.param([voter(), voter(), voter(place=Place(0, Question.MEETING))], True, id="a meeting"),
    ],
)
def test_a_rank_waits_only_if_it_needs_one_that_has_not_come(reports, expected):
    assert are_all_waiting(reports, HERE) is expected


@pytest.mark.parametrize(
    ("report", "uses_cuda", "seconds"),
    [
        pytest.param(in_all_reduce(((0, 1, 1),)), False, 2, id="a visible wait"),
        pytest.param(Report(Activity.WORKING), True, None, id="work"),
        pytest.param(Report(Activity.UNSEEN), False, 12, id="no Flight Recorder"),
        pytest.param(None, True, 11, id="the GIL is held beside a GPU"),
        pytest.param(None, False, None, id="the GIL is held without a GPU"),
    ],
)
def test_only_a_wait_that_cannot_be_seen_has_a_time_limit(store, monkeypatch, report, uses_cuda, seconds):
    now = 0
    monkeypatch.setattr(waits, "monotonic", lambda: now)
    monkeypatch.setattr(waits, "uses_cuda", lambda: uses_cuda)
    inquiry = Inquiry(store, HERE, 2, soft_timeout_s=60)
    abandoned_at = None
    for now in range(100):
        number = store.add(waits._INQUIRIES, 0)
        silence = Reply(0, Report(Activity.WORKING))
        for rank, reply in enumerate([Reply(number, voter()), Reply(number, report) if report else silence]):
            store.set(waits._key_of(rank), msgspec.msgpack.encode(reply))
        if inquiry.advance() is Whereabouts.ELSEWHERE:
            abandoned_at = now
            break
    assert abandoned_at == seconds


@pytest.mark.parametrize(
    ("lengths", "asked", "uneven"),
    [
        pytest.param([(6, 6), (6, 6)], [1, 7], [], id="equal"),
        pytest.param([(4, 9), (9, 5)], [1, 4, 5, 9], [4, 9], id="unequal"),
        pytest.param([(3, 3), (5, 4)], [1, 4, 7], [7], id="unequal from the second epoch on"),
    ],
)
def test_known_lengths_need_a_vote_only_at_the_start_and_at_the_shortest_loaders_end(ranks, lengths, asked, uneven):
    """Each epoch ends with its shortest loader."""

    def train(rank):
        ends = DataEnds(asks_without_lengths=True)
        found = {}
        step = 0
        for of_ranks in lengths:
            for taken in range(1, min(of_ranks) + 1):
                step += 1
                if ends.may_differ(step, is_uneven=False, is_in_join=False, counts_skips=True):
                    found[step] = ends.compare(ranks[rank], step, of_ranks[rank] - taken, counts_skips=True)
        return found

    for found in on_each(train, range(2)):
        assert list(found) == asked
        assert [step for step, ends in found.items() if ends is Ends.UNEVEN] == uneven

"""Hang diagnosis in a pipeline, whose hosts run ahead of their GPUs.

The positions are those of a Bridge job on stub drivers with TP 2, PP 2, virtual stages and DP 2.
"""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.silent_ranks import diagnose
from perdure.protocol.reports.position import Operation, Position, runs_of


def collective(label, number, *ranks, name="all_reduce"):
    return Operation(label, label, name, number, runs_of(ranks))


def send(peer):
    return Operation("pp", "pp", "send", 0, runs_of((peer,)))


def recv(peer):
    return Operation("pp", "pp", "recv", 0, runs_of((peer,)))


def job(*begun_by_rank):
    return {
        rank: Position("pretrain.py:9", begun=tuple(begun), in_collective=bool(begun))
        for rank, begun in enumerate(begun_by_rank)
    }


FORWARD_PASS = job(
    [collective("tp", 25, 0, 1), send(4), recv(4)],
    [collective("dp", 6, 1, 3), collective("tp", 25, 0, 1), send(5), recv(5)],
    [collective("tp", 25, 2, 3), send(6), recv(6)],
    [send(7), recv(7)],
    [send(0), recv(0)],
    [send(1), recv(1)],
    [collective("tp", 27, 6, 7), send(2), recv(2)],
    [],
)
EVALUATION = job(
    [send(4), recv(4)],
    [send(5), recv(5)],
    [send(6), recv(6)],
    [collective("tp", 61, 2, 3), send(7), recv(7)],
    [collective("dp", 18, 4, 6), recv(0)],
    [collective("dp", 18, 5, 7), recv(1)],
    [],
    [collective("tp", 75, 6, 7), send(3), recv(3)],
)
START_OF_A_STEP = job(
    [collective("dp", 22, 0, 2)],
    [collective("dp", 22, 1, 3)],
    [collective("tp", 75, 2, 3), send(6)],
    [],
    [collective("dp", 20, 4, 6)],
    [collective("dp", 20, 5, 7)],
    [recv(2)],
    [recv(3)],
)
KERNEL_OF_RANK_3 = job(
    [send(4), recv(4)],
    [send(5), recv(5)],
    [collective("tp", 40, 2, 3), send(6), recv(6)],
    [send(7)],
    [collective("tp", 49, 4, 5), send(0), recv(0)],
    [collective("dp", 11, 5, 7), collective("tp", 49, 4, 5), send(1), recv(1)],
    [collective("tp", 49, 6, 7), send(2), recv(2)],
    [recv(3)],
)


@pytest.mark.parametrize(("positions", "culprit"), [(FORWARD_PASS, 7), (EVALUATION, 6), (START_OF_A_STEP, 3)])
@pytest.mark.parametrize("timed_out", range(8))
def test_the_hung_rank_is_named_whichever_rank_times_out_first(positions, culprit, timed_out):
    found = diagnose(positions, {timed_out}, positions)
    assert (found.culprits, found.deadlocked) == ((culprit,), ())


@pytest.mark.parametrize("timed_out", range(8))
def test_a_kernel_that_never_ends_looks_like_one_of_its_peer(timed_out):
    found = diagnose(KERNEL_OF_RANK_3, {timed_out}, range(8))
    assert (found.culprits, found.deadlocked) == ((), ())
    assert found.text.startswith("ranks 3, 7: both have entered a transfer")
    assert found.text.endswith("the rank that hangs is unknown")


EARLY_RECEIVES = job([recv(2)], [recv(0)], [recv(1)])


def test_receives_that_were_posted_early_prove_no_deadlock():
    found = diagnose(EARLY_RECEIVES, {0}, range(3))
    assert (found.culprits, found.deadlocked) == ((), ())
    assert found.text.endswith("the rank that hangs is unknown")


def test_a_rank_that_does_not_wait_for_its_early_receive_is_named():
    positions = EARLY_RECEIVES | {1: replace(EARLY_RECEIVES[1], is_in_background=True)}
    found = diagnose(positions, {0}, range(3))
    assert (found.culprits, found.text, found.deadlocked) == ((1,), "never sent to rank 2", ())


EXTRA_COLLECTIVE = job([collective("world", 1, 0, 1, 2)], [recv(0)], [recv(1)])


def test_a_collective_that_the_later_stages_never_reach_is_a_deadlock():
    found = diagnose(EXTRA_COLLECTIVE, {2}, range(3))
    assert "the order of their collectives differs" in found.text
    assert 0 in found.deadlocked


@pytest.mark.parametrize("sign", [{"is_in_background": True}, {"may_be_working": True, "in_collective": False}])
def test_a_slow_rank_with_an_asynchronous_collective_is_in_no_deadlock(sign):
    positions = EXTRA_COLLECTIVE | {0: replace(EXTRA_COLLECTIVE[0], **sign)}
    assert diagnose(positions, {2}, range(3)).deadlocked == ()


@pytest.mark.parametrize(("name", "deadlocked"), [("broadcast", (0, 1)), ("perdure's own all_reduce", ())])
def test_different_calls_as_one_collective_are_a_deadlock(name, deadlocked):
    positions = job([collective("ep", 4, 0, 1)], [collective("ep", 4, 0, 1, name=name)])
    assert diagnose(positions, {0}, range(2)).deadlocked == deadlocked


def test_a_rank_that_all_others_have_overtaken_is_named():
    positions = job(*([collective("dp", 9 if rank == 1 else 10, 0, 1, 2, 3)] for rank in range(4)))
    positions = {rank: replace(each, entered=(("dp", each.begun[0].number),)) for rank, each in positions.items()}
    found = diagnose(positions, {0}, range(4))
    assert (found.culprits, found.text) == ((1,), "never entered all_reduce 10 of group dp")

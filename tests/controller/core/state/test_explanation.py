"""Hang diagnosis from the ranks' positions. Each job is simulated until no rank can continue."""

import random
from collections.abc import Callable, Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.controller.core.state.explanation import Explanation, explain
from perdure.protocol.reports.position import Operation, Position, ranks_of, runs_of

Call = tuple[str, str]
"""A group and the function that is called with it."""
Program = Callable[[int], list[Call]]


def play(members: dict[str, list[int]], ranks: Iterable[int], program: Program) -> dict[int, Position]:
    """Return each rank's position when all are blocked. `program` has the collectives entered before the hang."""
    calls = {rank: program(rank) for rank in ranks}
    done = dict.fromkeys(calls, 0)
    entered: dict[int, dict[str, int]] = {rank: {} for rank in calls}
    runs = {group: runs_of(each) for group, each in members.items()}
    arrived: dict[tuple[str, int], set[int]] = {}
    ready = list(calls)
    while ready:
        rank = ready.pop()
        if done[rank] == len(calls[rank]):
            continue
        group, _ = calls[rank][done[rank]]
        number = entered[rank][group] = entered[rank].get(group, 0) + 1
        there = arrived.setdefault((group, number), set())
        there.add(rank)
        if len(there) == len(members[group]):
            for each in there:
                done[each] += 1
            ready += there
    positions: dict[int, Position] = {}
    for rank, each in calls.items():
        begun = ()
        if done[rank] < len(each):
            group, name = each[done[rank]]
            begun = (Operation(group, group.rstrip("0123456789"), name, entered[rank][group], runs[group]),)
        positions[rank] = Position(f"train.py:{rank}", "step", "", begun, tuple(entered[rank].items()))
    return positions


def grid(tensor: int, data: int) -> dict[str, list[int]]:
    """`tensor` neighbours are a group `tp`, and those with the same place in it a group `dp`."""
    world = range(tensor * data)
    by_tensor = {f"tp{number}": list(world[number * tensor : (number + 1) * tensor]) for number in range(data)}
    return by_tensor | {f"dp{number}": list(world[number::tensor]) for number in range(tensor)}


def steps_of(tensor: int, steps: int, culprit: int, before: int) -> Program:
    """Each rank sums over `tp` and then over `dp` in each step; the culprit hangs before its operation `before`."""

    def program(rank: int) -> list[Call]:
        calls = [(f"tp{rank // tensor}", "all_gather"), (f"dp{rank % tensor}", "all_reduce")] * steps
        return calls[:before] if rank == culprit else calls

    return program


def judged(positions: dict[int, Position], hanging: Iterable[int]) -> Explanation:
    found = explain(positions, set(hanging))
    assert found is not None
    return found


@pytest.mark.parametrize(("tensor", "data"), [(1, 2), (2, 1), (2, 2), (4, 8), (8, 1280)])
@pytest.mark.parametrize("before", [4, 5])
def test_one_rank_holds_up_all_others_through_all_groups(tensor: int, data: int, before: int) -> None:
    world = tensor * data
    culprit = world - 1
    positions = play(grid(tensor, data), range(world), steps_of(tensor, 5, culprit, before))
    found = judged(positions, range(world))
    assert found.culprits == (culprit,)
    assert set(found.waiting) == set(range(culprit)), "with two groups the others wait for each other, too"
    entered = dict(positions[culprit].entered)
    number = {group: entered.get(f"{group}{at}", 0) + 1 for group, at in (("tp", data - 1), ("dp", tensor - 1))}
    assert found.text in (
        f"never entered all_gather {number['tp']} of group tp",
        f"never entered all_reduce {number['dp']} of group dp",
    ), "both are true, if both groups have other ranks"


@given(st.data())
def test_the_diagnosis_does_not_depend_on_the_order_of_reports_or_timeouts(data: st.DataObject) -> None:
    tensor, copies = data.draw(st.integers(1, 4)), data.draw(st.integers(2, 5))
    world = tensor * copies
    culprit, before = data.draw(st.integers(0, world - 1)), data.draw(st.integers(0, 7))
    positions = play(grid(tensor, copies), range(world), steps_of(tensor, 5, culprit, before))
    found = judged(positions, range(world))
    assert found.culprits == (culprit,)
    shuffled = list(positions.items())
    random.Random(world).shuffle(shuffled)
    assert judged(dict(shuffled), range(world)) == found
    assert judged(positions, [culprit]).culprits == (culprit,)


def collective(group: str, number: int, ranks: tuple[int, ...], name: str = "all_reduce") -> Operation:
    return Operation(group, group, name, number, runs_of(ranks))


def pair(name: str, partner: int) -> Operation:
    return Operation("0", "default", name, 0, runs_of((partner,)))


def at(*begun: Operation, **entered: int) -> Position:
    return Position("train.py:7", "step", "", begun, tuple(entered.items()))


ALL = (0, 1, 2)


@pytest.mark.parametrize(
    ("positions", "hanging", "culprits", "text"),
    [
        pytest.param(
            {0: at(collective("a", 5, ALL)), 1: at(collective("b", 3, ALL), a=4), 2: at(collective("a", 5, ALL))},
            ALL,
            (1,),
            "never entered all_reduce 5 of group a, "
            "and waits in all_reduce 3 of group b for ranks 0, 2: the order of their collectives differs",
            id="groups in another order",
        ),
        pytest.param(
            {0: at(pair("recv", 1)), 1: at(pair("recv", 2)), 2: at()},
            ALL,
            (2,),
            "never sent to rank 1",
            id="a pipeline waits for its first stage",
        ),
        pytest.param({0: at(pair("send", 1)), 1: at()}, {0}, (1,), "never received from rank 0", id="send"),
        pytest.param(
            {0: at(collective("a", 7, ALL)), 2: at(collective("a", 7, ALL))},
            {0},
            (1,),
            "never entered all_reduce 7 of group a",
            id="a rank that tells nothing",
        ),
        pytest.param(
            {0: at(collective("a", 7, ALL, "reduce")), 1: at(a=7), 2: at(a=6)},
            ALL,
            (2,),
            "never entered reduce 7 of group a",
            id="who has given its part may have gone on",
        ),
        pytest.param(
            {rank: at(collective("a", 7, ALL, "broadcast" if rank == 2 else "all_reduce")) for rank in ALL},
            ALL,
            (2,),
            "entered broadcast as operation 7 of group a, but ranks 0-1 entered all_reduce",
            id="another operation",
        ),
        pytest.param(
            {rank: at(collective("a", 7, ALL)) for rank in ALL},
            ALL,
            (),
            "ranks 0-2: all have entered all_reduce 7 of group a, but it does not complete",
            id="everybody is there",
        ),
        pytest.param(
            {0: at(collective("a", 7, ALL)), 1: at(a=6), 2: at(a=6)},
            ALL,
            (1, 2),
            "never entered all_reduce 7 of group a",
            id="two are missing",
        ),
    ],
)
def test_diagnosis_text(
    positions: dict[int, Position], hanging: Iterable[int], culprits: tuple[int, ...], text: str
) -> None:
    found = judged(positions, hanging)
    assert (found.culprits, found.text) == (culprits, text)


def test_healthy_ranks_in_different_operations_are_not_blamed() -> None:
    """Rank 2 hangs and is not in the group. The others were only sampled at different moments."""
    positions = {0: at(collective("a", 7, (0, 1))), 1: at(a=6), 2: at()}
    assert explain(positions, {2}) is None


def test_groups_with_the_same_name_are_distinguished_by_their_ranks() -> None:
    """Some versions of torch give one name to all groups of one `split_group` call."""
    positions = {
        0: at(collective("a", 7, (0, 1))),
        1: at(collective("a", 7, (0, 1))),
        2: at(collective("a", 7, (2, 3))),
    }
    found = judged(positions, (2,))
    assert (found.culprits, found.waiting) == ((3,), (2,))


def test_the_ranks_of_a_group_take_little_room() -> None:
    assert runs_of(range(0, 10_240, 8)) == ((0, 10_232, 8),)
    assert ranks_of(runs_of((3, 4, 5, 9, 20))) == {3, 4, 5, 9, 20}
    assert runs_of([n * n for n in range(1000)]) == ()


def test_a_rank_that_does_not_enter_new_group_is_the_culprit() -> None:
    everybody = runs_of(range(3))
    waits = Position(begun=(Operation("", "", "init_process_group", 1, everybody),), entered=(("", 1),))
    found = explain({0: waits, 1: Position("data.py:3"), 2: waits}, {0, 2})
    assert found == Explanation((1,), (0, 2), "never entered init_process_group")
    waits = Position(begun=(Operation("", "dp", "new_group", 2, everybody),), entered=(("", 2),))
    found = explain({0: waits, 1: Position("data.py:3", entered=(("", 1),)), 2: waits}, {0, 2})
    assert found == Explanation((1,), (0, 2), "never entered new_group dp")

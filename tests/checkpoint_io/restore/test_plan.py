"""Planning reads from sidecars alone, without files."""

from collections.abc import Mapping

import pytest
import torch

from perdure.checkpoint_io.format.pieces import PiecePlace, piece_name
from perdure.checkpoint_io.format.sidecar import VERSION, Item, Sidecar
from perdure.checkpoint_io.restore.plan import Plan, StateMismatch
from perdure.checkpoint_io.state.boxes import Box

from ..shards import SAVE

Rows = tuple[int, int]
"""A half-open range of rows."""
HEIGHT, WIDTH = 12, 5


def sidecar(
    rank: int, rows: Mapping[str, Rows], values: tuple[str, ...] = (), left_to: Mapping[str, int] | None = None
) -> Sidecar:
    """Return the sidecar of a rank that has these rows of float matrices, and these values."""
    items = [
        Item(fqn, (fqn,), (HEIGHT, WIDTH), (first, 0), (end - first, WIDTH), "float32", None, 0, 0, 1, 0,
             (end - first) * WIDTH * 4)
        for fqn, (first, end) in rows.items()
    ]  # fmt: skip
    items += [Item(fqn, (fqn,), (), None, (), "", None, 1, 0, 9, 0, 0, b"digest") for fqn in values]
    held = left_to or {}
    return Sidecar(VERSION, SAVE, rank, 9, tuple(items), (), held=tuple(held), writers=tuple(held.values()))


def plan_for(*tensors: str, values: tuple[str, ...] = (), **more: int) -> Plan:
    return Plan(SAVE, {fqn: torch.zeros(HEIGHT, WIDTH) for fqn in tensors}, values, **more)


def rows_read(plan: Plan) -> dict[int, list[tuple[str, int, int]]]:
    """Return the name, first row and end row of each planned read, by rank."""
    return {
        rank: [
            (chunk.need.fqn, part.offsets[0], part.offsets[0] + part.sizes[0])
            for chunk in chunks
            for part in chunk.parts
        ]
        for rank, chunks in plan.chunks.items()
    }


def test_each_element_is_read_once_from_source_rank_or_else_the_largest_offer() -> None:
    plan = plan_for("w", source_rank=2)
    for rank, rows in enumerate([(0, 3), (1, 12), (4, 6)]):
        plan.add(sidecar(rank, {"w": rows}))
    plan.choose(range(3))
    assert plan.complete
    assert rows_read(plan) == {2: [("w", 4, 6)], 1: [("w", 1, 4), ("w", 6, 12)], 0: [("w", 0, 1)]}


def test_what_a_bad_shard_had_is_taken_from_others() -> None:
    plan = plan_for("w", values=("v",))
    for rank, rows in enumerate([(0, 12), (0, 6), (6, 12)]):
        plan.add(sidecar(rank, {"w": rows}, ("v",)))
    plan.choose([0])
    assert plan.complete
    assert [item.fqn for item in plan.values[0]] == ["v"]
    plan.take_back(0)
    assert not plan.complete
    assert plan.missing() == "'w', 'v'"
    plan.choose([1, 2])
    assert plan.complete
    assert rows_read(plan) == {1: [("w", 0, 6)], 2: [("w", 6, 12)]}
    assert {rank: [item.fqn for item in items] for rank, items in plan.values.items()} == {1: ["v"]}


def test_the_own_sidecar_names_the_others_that_are_needed() -> None:
    own = sidecar(3, {"a": (0, 12)}, left_to={"b": 5, "c": 1, "d": -1})
    for wanted, others in (("a", []), ("abc", [1, 5]), ("ad", None), ("ax", None)):
        plan = plan_for(*wanted)
        plan.add(own)
        assert plan.writers(own) == others


def test_everything_that_does_not_fit_is_in_one_error() -> None:
    plan = Plan(SAVE, {"a": torch.zeros(3), "b": torch.zeros(HEIGHT, WIDTH, dtype=torch.int8)}, ["v"])
    plan.add(sidecar(0, {"a": (0, 12), "b": (0, 12), "v": (0, 12)}))
    with pytest.raises(StateMismatch) as caught:
        plan.choose([0])
    assert [reason.split()[0] for reason in caught.value.reasons] == ["'a'", "'b'", "'v'"]
    assert not plan.chunks


def test_unsaved_names_are_a_mismatch_or_are_skipped() -> None:
    for partial in (False, True):
        plan = Plan(SAVE, {"w": torch.zeros(HEIGHT, WIDTH), "new": torch.zeros(1)}, ["v"], partial=partial)
        plan.add(sidecar(0, {"w": (0, 12)}))
        plan.choose([0])
        if partial:
            plan.conclude()
            assert plan.complete
        else:
            with pytest.raises(StateMismatch, match=r"(?s)'new' is in the state, and was not saved.*'v' is in"):
                plan.conclude()
    plan = plan_for("w")
    plan.add(sidecar(0, {"w": (0, 11)}))
    plan.choose([0])
    assert plan.chunks[0][0].parts == [Box((0, 0), (11, WIDTH))]
    with pytest.raises(StateMismatch, match="the checkpoint lacks some elements of 'w'"):
        plan.conclude()


def experts(first: int, count: int, rows: int) -> dict[str, PiecePlace]:
    """Return `count` pieces of one stacked tensor, from row `first` on."""
    places = (PiecePlace((first + rows * n, 0), (rows, WIDTH), (1200, WIDTH)) for n in range(count))
    return {piece_name("experts", place): place for place in places}


def sidecar_of_pieces(rank: int, pieces: Mapping[str, PiecePlace], dtype: str = "float32") -> Sidecar:
    items = [
        Item(name, (name,), place.sizes, (0, 0), place.sizes, dtype, 0, 0, 0, 1, 0, place.sizes[0] * WIDTH * 4)
        for name, place in pieces.items()
    ]
    return Sidecar(VERSION, SAVE, rank, 2, tuple(items), ())


@pytest.mark.parametrize(("rows", "same_world"), [(2, True), (3, True), (3, False)])
def test_a_saved_piece_is_compared_only_with_the_pieces_that_it_overlaps(rows, same_world, monkeypatch) -> None:
    compared = []
    misfit = Plan._misfit
    monkeypatch.setattr(Plan, "_misfit", lambda *arguments: compared.append(1) or misfit(*arguments))
    wanted = experts(0, 600 // rows, rows)
    plan = Plan(SAVE, {name: torch.zeros(rows, WIDTH) for name in wanted}, (), same_world=same_world)
    for rank in range(2):
        plan.add(sidecar_of_pieces(rank, experts(600 * rank, 300, 2)))
    plan.choose(range(2))
    assert plan.complete
    assert len(compared) < 3 * 300


def test_a_piece_of_another_dtype_is_refused_after_others_have_fitted() -> None:
    plan = Plan(SAVE, {name: torch.zeros(3, WIDTH) for name in experts(0, 4, 3)}, (), same_world=False)
    plan.add(sidecar_of_pieces(0, experts(0, 3, 2)))
    plan.add(sidecar_of_pieces(1, experts(6, 3, 2), "complex64"))
    with pytest.raises(StateMismatch, match="would lose data"):
        plan.choose(range(2))

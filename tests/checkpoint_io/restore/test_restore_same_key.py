"""What ranks have under one name and is not the same: each gets its own back, or is told whose it got."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from perdure.checkpoint_io.folder.catalog import read_manifest
from perdure.checkpoint_io.folder.differing import (
    differing_lines,
    note_differing,
    read_differing,
)
from perdure.checkpoint_io.folder.publish import publish
from perdure.checkpoint_io.format.names import DIFFERING, published_name, sidecar_name
from perdure.checkpoint_io.format.save_index import Differing, SaveIndex
from perdure.checkpoint_io.format.sidecar import decode_sidecar, packed
from perdure.checkpoint_io.restore.restore import Restored, Where, restore
from perdure.checkpoint_io.saving.checks import checks_of
from perdure.protocol.checkpoints import Resume, SaveId

from ..saving.test_saver import DEADLINE_S, Rank, ranks, two_ranks  # noqa: F401

LARGE = 50_000
BIG = (300, 1000)


def state_of(rank: int, big: float = 7.0) -> dict[str, Any]:
    """Everything that trainers keep for each rank under one name, and what is the same on all."""
    return {
        "rng": torch.full((5056,), rank, dtype=torch.uint8),
        "loader": {"offset": 1000 + rank, "order": torch.arange(10 + rank)},
        "lr": 0.5,
        "small": torch.ones(3),
        "weights": torch.full(BIG, 3.0),
        "big": torch.full((LARGE,), big),
    }


def blank(size: int) -> dict[str, Any]:
    """To be filled by a rank that had `size` entries in its list."""
    return {
        "rng": torch.zeros(5056, dtype=torch.uint8),
        "loader": {"offset": 0, "order": torch.zeros(size, dtype=torch.int64)},
        "lr": 0.0,
        "small": torch.zeros(3),
        "weights": torch.zeros(BIG),
        "big": torch.zeros(LARGE),
    }


def back(folder: Path, step: int, rank: int, world_size: int, state: dict[str, Any]) -> Restored:
    manifest = read_manifest(folder / published_name(step))
    save = SaveId(manifest.step, manifest.epoch, manifest.round)
    resume = Resume(save, manifest.world_size, bytes.fromhex(manifest.digest), durable=True)
    return restore(state, resume, Where(save=folder, rank=rank, world_size=world_size))


def save(both: list[Rank], step: int, states: list[dict[str, Any]]) -> None:
    for future in [rank.publish(step, state) for rank, state in zip(both, states, strict=True)]:
        future.result(DEADLINE_S)


@pytest.fixture
def pair(tmp_path: Path, ranks: Callable[..., Rank]) -> tuple[Any, list[Rank]]:  # noqa: F811
    master, both = two_ranks(ranks, tmp_path)
    for rank in both:
        rank.saver.prepare(state_of(rank.context.rank))
    return master, both


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_each_rank_gets_its_own_back(tmp_path: Path, pair: tuple[Any, list[Rank]]) -> None:
    _master, both = pair
    save(both, 4, [state_of(0), state_of(1)])
    for rank in range(2):
        state = blank(10 + rank)
        done = back(tmp_path, 4, rank, 2, state)
        assert state["rng"].unique().tolist() == [rank]
        assert state["loader"]["offset"] == 1000 + rank
        assert state["loader"]["order"].tolist() == list(range(10 + rank))
        assert torch.equal(state["weights"], torch.full(BIG, 3.0))
        assert (done.notes, done.lost) == ((), ())
    sidecars = [decode_sidecar((tmp_path / published_name(4) / sidecar_name(n)).read_bytes()) for n in range(2)]
    index = SaveIndex()
    for sidecar in sidecars:
        index.add(packed(sidecar))
    assert index.differing() == Differing(("loader.offset", "loader.order", "rng"), ())
    assert sum("weights" in {item.fqn for item in sidecar.items} for sidecar in sidecars) == 1, "shared out"
    plain = {"rng": torch.zeros(5056, dtype=torch.uint8), "loader": {"offset": 0}}
    dcp.load(plain, checkpoint_id=tmp_path / published_name(4), no_dist=True)
    assert plain["loader"]["offset"] == 1000, "plain torch gets those of the lowest rank"


def test_another_world_has_a_rule_and_says_so(tmp_path: Path, pair: tuple[Any, list[Rank]]) -> None:
    _master, both = pair
    save(both, 4, [{**state_of(0), "loader": {"offset": 1000}}, {**state_of(1), "loader": {"offset": 1001}}])
    for rank in range(3):
        state = {**blank(0), "loader": {"offset": 0}}
        [note] = back(tmp_path, 4, rank, 3, state).notes
        assert state["loader"]["offset"] == 1000 + rank % 2
        assert state["rng"].unique().tolist() == [rank % 2]
        assert note == (
            '"loader.offset", "rng": not the same on all 2 ranks that saved it; rank r now has that of rank r % 2'
        )
    alone = {**blank(0), "loader": {"offset": 0}}
    assert back(tmp_path, 4, 0, 1, alone).notes
    assert alone["loader"]["offset"] == 1000


def test_what_becomes_different_later_is_found_told_and_kept_from_then_on(
    tmp_path: Path, pair: tuple[Any, list[Rank]]
) -> None:
    """Too large to be kept by each as a matter of course, and the same when the layout was made."""
    _master, both = pair
    found: list[Differing] = []
    vars(both[0].committer)["_publisher"] = partial(publish, tmp_path, created=0.0, tell=found.append)
    save(both, 4, [state_of(0), state_of(1)])
    assert [each.lost for each in found] == [()]
    assert not (tmp_path / DIFFERING).exists()

    save(both, 5, [state_of(0, big=1.0), state_of(1, big=2.0)])
    assert found[-1].lost == ("big",)
    assert read_differing(tmp_path) == ["big"]
    state = blank(11)
    [losers] = [rank for rank in range(2) if back(tmp_path, 5, rank, 2, blank(10 + rank)).lost]
    done = back(tmp_path, 5, losers, 2, blank(10 + losers))
    assert done.lost == ("big",)
    assert "this rank's own was not saved" in done.notes[0]

    # The writers hear of it at their next save, and the one after that is whole.
    save(both, 6, [state_of(0, big=1.0), state_of(1, big=2.0)])
    save(both, 7, [state_of(0, big=3.0), state_of(1, big=4.0)])
    for rank in range(2):
        state = blank(10 + rank)
        assert back(tmp_path, 7, rank, 2, state).lost == ()
        assert state["big"].unique().tolist() == [3.0 + rank]
    assert found[-1] == Differing(("big", "loader.offset", "loader.order", "rng"), ())
    assert all("big" not in note for rank in both for note in rank.notes if "error" in note)


def test_one_block_that_differs_is_found_in_time() -> None:
    """Not at every save, but one block in a hundred will not be missed for ever."""
    one = torch.zeros(LARGE * 8)
    other = one.clone()
    other[123_456] = 1.0
    looks = [
        checks_of({"x": one}, ["x"], step) != checks_of({"x": other}, ["x"], step) for step in range(0, 50_000, 10)
    ]
    assert any(looks)
    other[0] = 1.0
    assert checks_of({"x": one}, ["x"], 5) != checks_of({"x": other}, ["x"], 5), "the first block always is"


@settings(max_examples=50, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.integers(1, 40),
    st.integers(1, 700),
    st.integers(0, 9),
    st.sampled_from([torch.float32, torch.uint8, torch.complex64]),
)
def test_a_check_is_of_the_elements_wherever_they_lie(rows: int, columns: int, step: int, dtype: torch.dtype) -> None:
    plain = (torch.arange(rows * columns) % 251).to(dtype).reshape(rows, columns)
    turned = plain.t().contiguous().t()
    spread = torch.zeros(rows, columns * 2, dtype=dtype)[:, ::2].copy_(plain)
    wanted = checks_of({"x": plain}, ["x"], step)
    assert checks_of({"x": turned}, ["x"], step) == wanted
    assert checks_of({"x": spread}, ["x"], step) == wanted
    if dtype.is_complex:
        assert checks_of({"x": plain.conj().resolve_conj().conj()}, ["x"], step) == wanted


def test_notes_of_whoever_publishes_add_up(tmp_path: Path) -> None:
    assert read_differing(tmp_path) == []
    note_differing(tmp_path, ["b"])
    note_differing(tmp_path, ["a", "b"])
    assert read_differing(tmp_path) == ["a", "b"]
    (tmp_path / DIFFERING).write_text("[1")
    assert read_differing(tmp_path) == []
    levels = [level for level, _ in differing_lines(["a"], [f"n{i}" for i in range(9)])]
    assert levels == ["info", "warning"]
    assert all(len(text) < 130 for _, text in differing_lines(["a"], [f"n{i}" for i in range(9)]))


def test_with_one_rank_nothing_is_compared(tmp_path: Path, ranks: Callable[..., Rank]) -> None:  # noqa: F811
    rank = ranks(tmp_path)
    rank.saved(4, state_of(0))
    sidecar = decode_sidecar((tmp_path / published_name(4) / sidecar_name(0)).read_bytes())
    assert sidecar.checks == {}
    assert [item.fqn for item in sidecar.items if item.digest] == ["loader.offset", "lr"]

"""Ranks save different data under one name: each gets its own back, or a note says whose data it got."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io import load, read_back
from perdure.checkpoint_io.format.names import committed_name, sidecar_name
from perdure.checkpoint_io.format.save_index import SaveIndex
from perdure.checkpoint_io.format.shards import read_manifest
from perdure.checkpoint_io.format.sidecar import (
    PackedSidecar,
    decode_sidecar,
    decode_with_digest,
    encode_sidecar,
)
from perdure.checkpoint_io.restore.restore import Restored, RestoreError, ShardLocations, StateMismatch, restore
from perdure.checkpoint_io.saving import replicas
from perdure.checkpoint_io.storage.commits.interface import CommitFailed
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.worker_runtime.training.boundary.training import SavedProgress

from ...mentions import Mentions
from ..saving.saving_ranks import DEADLINE_S, Rank, ranks, two_ranks  # noqa: F401
from ..shards import flip

LARGE = 50_000
BIG = (300, 1000)


def state_of(rank: int, big: float = 7.0) -> dict[str, Any]:
    """Return a state with typical per-rank entries and replicated ones."""
    return {
        "rng": torch.full((5056,), rank, dtype=torch.uint8),
        "loader": {"offset": 1000 + rank, "order": torch.arange(10 + rank)},
        "lr": 0.5,
        "small": torch.ones(3),
        "weights": torch.full(BIG, 3.0),
        "big": torch.full((LARGE,), big),
    }


def blank(size: int) -> dict[str, Any]:
    """Return an empty state for a rank whose list had `size` entries."""
    return {
        "rng": torch.zeros(5056, dtype=torch.uint8),
        "loader": {"offset": 0, "order": torch.zeros(size, dtype=torch.int64)},
        "lr": 0.0,
        "small": torch.zeros(3),
        "weights": torch.zeros(BIG),
        "big": torch.zeros(LARGE),
    }


def back(folder: Path, step: int, rank: int, world_size: int, state: dict[str, Any]) -> Restored:
    manifest = read_manifest(folder / committed_name(step))
    save = SaveId(manifest.step, manifest.attempt_id, manifest.round)
    resume = Resume(save, manifest.world_size, bytes.fromhex(manifest.digest), durable=True)
    return restore(state, resume, ShardLocations(save=folder, rank=rank, world_size=world_size))


def sidecars_of(folder: Path, step: int):
    return [decode_sidecar((folder / committed_name(step) / sidecar_name(rank)).read_bytes()) for rank in range(2)]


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
        assert done.notes == ()
    sidecars = sidecars_of(tmp_path, 4)
    index = SaveIndex()
    for sidecar in sidecars:
        index.add(decode_with_digest(encode_sidecar(sidecar), PackedSidecar)[0])
    assert index.checksums.differing() == ("loader.offset", "loader.order", "rng")
    assert sum("weights" in {item.fqn for item in sidecar.items} for sidecar in sidecars) == 1, "shared out"
    plain = {"rng": torch.zeros(5056, dtype=torch.uint8), "loader": {"offset": 0}}
    dcp.load(plain, checkpoint_id=tmp_path / committed_name(4), no_dist=True)
    assert plain["loader"]["offset"] == 1000, "plain torch gets those of the lowest rank"


def test_another_world_size_maps_ranks_and_logs_it(tmp_path: Path, pair: tuple[Any, list[Rank]]) -> None:
    _master, both = pair
    save(both, 4, [{**state_of(0), "loader": {"offset": 1000}}, {**state_of(1), "loader": {"offset": 1001}}])
    for rank in range(3):
        state = {**blank(0), "loader": {"offset": 0}}
        [note] = back(tmp_path, 4, rank, 3, state).notes
        assert state["loader"]["offset"] == 1000 + rank % 2
        assert state["rng"].unique().tolist() == [rank % 2]
        assert note == Mentions('"loader.offset", "rng"', "2 ranks", "r % 2")
    alone = {**blank(0), "loader": {"offset": 0}}
    assert back(tmp_path, 4, 0, 1, alone).notes
    assert alone["loader"]["offset"] == 1000


def test_a_resize_names_a_users_entry_but_not_an_adapters(tmp_path: Path, pair: tuple[Any, list[Rank]]) -> None:
    _master, both = pair
    save(both, 4, [{"progress": {"value": rank}, "trainer": SavedProgress(rank)} for rank in range(2)])
    [note] = back(tmp_path, 4, 0, 1, {"progress": {"value": 0}, "trainer": SavedProgress()}).notes
    assert note.startswith('"progress.value": not the same on all 2 ranks')


def test_tensors_are_saved_per_rank_as_soon_as_they_diverge(tmp_path: Path, pair) -> None:
    _master, both = pair
    one_element = state_of(1)
    one_element["big"][31_415] = -0.5
    history = {4: state_of(1), 5: one_element, 6: state_of(1, big=2.0), 7: state_of(1)}
    for step, second in history.items():
        save(both, step, [state_of(0), second])
        for rank, saved in enumerate([state_of(0), second]):
            state = blank(10 + rank)
            assert back(tmp_path, step, rank, 2, state).notes == ()
            torch.testing.assert_close(state, saved, rtol=0, atol=0)
        written = [item.fqn for sidecar in sidecars_of(tmp_path, step) for item in sidecar.items]
        assert (written.count("big"), written.count("weights")) == (2 if step in (5, 6) else 1, 1)


def test_a_damaged_shard_is_never_replaced_by_another_ranks_data(tmp_path: Path, pair) -> None:
    _master, both = pair
    save(both, 4, [state_of(0, big=1.0), state_of(1, big=2.0)])
    for file, wanted in (("__1_0.distcp", {"big": torch.zeros(LARGE)}), ("__1_1.distcp", {"loader": {}})):
        flip(tmp_path / committed_name(4) / file, 100)
        with pytest.raises(RestoreError, match="shard 1") as caught:
            back(tmp_path, 4, 1, 2, wanted)
        assert not isinstance(caught.value, StateMismatch)


@pytest.mark.parametrize("shape", [(LARGE,), (2, 2)], ids=["large", "small matrix"])
def test_weights_that_differ_between_ranks_are_refused_in_another_world(tmp_path: Path, pair, shape) -> None:
    _master, both = pair
    save(both, 4, [{"w": torch.full(shape, float(rank)), "same": torch.ones(shape)} for rank in range(2)])
    for world_size in (1, 3):
        state = {"w": torch.full(shape, 9.0)}
        with pytest.raises(StateMismatch, match='the 2 ranks that saved "w" had different data'):
            back(tmp_path, 4, 0, world_size, state)
        assert state["w"].unique().tolist() == [9.0]
        back(tmp_path, 4, 0, world_size, state := {"same": torch.zeros(shape)})
        assert state["same"].all()
    with pytest.raises(StateMismatch, match="rank=N"):
        read_back(tmp_path)
    for rank in range(2):
        assert read_back(tmp_path, rank=rank)["w"].unique().tolist() == [rank]
        state = {"w": torch.zeros(shape)}
        assert load(tmp_path, state, rank=rank) == 4
        assert state["w"].unique().tolist() == [rank]
    with pytest.raises(ValueError, match="ranks 0 to 1"):
        read_back(tmp_path, rank=2)


def test_a_checkpoint_that_lacks_a_ranks_data_is_not_committed(tmp_path: Path, pair, monkeypatch) -> None:
    """With a broken comparison that gives every tensor to rank 0."""
    _master, both = pair
    monkeypatch.setattr(replicas, "assign", lambda lists, _: {name: [0] * len(lists[name][0]) for name in lists})
    with pytest.raises(CommitFailed, match='lacks rank 1\'s data for "big"'):
        save(both, 4, [state_of(0, big=1.0), state_of(1, big=2.0)])
    assert not (tmp_path / committed_name(4)).exists()


def test_with_one_rank_nothing_is_compared(tmp_path: Path, ranks: Callable[..., Rank]) -> None:  # noqa: F811
    rank = ranks(tmp_path)
    rank.saved(4, state_of(0))
    sidecar = decode_sidecar((tmp_path / committed_name(4) / sidecar_name(0)).read_bytes())
    assert sidecar.checks == {}
    assert [item.fqn for item in sidecar.items if item.digest] == ["loader.offset", "lr"]


def test_entries_of_ranks_that_no_longer_exist_are_reported(tmp_path: Path, pair) -> None:
    _master, both = pair
    save(both, 4, [{"seen": {f"rank{rank}": rank}} for rank in range(2)])
    state = {"seen": {}}
    [note] = back(tmp_path, 4, 0, 1, state).notes
    assert state == {"seen": {"rank0": 0}}
    assert note.startswith('"seen.rank1": saved only by ranks that no longer exist')

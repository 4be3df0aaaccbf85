"""In another world, a rank reads only the sidecars that the checkpoint's guide names, and still makes every check."""

import random
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.format.bundle import Bundle, write_bundle
from perdure.checkpoint_io.format.names import BUNDLE, committed_name, saving_name, sidecar_name
from perdure.checkpoint_io.format.pieces import PiecePlace, piece_name
from perdure.checkpoint_io.format.shards import read_manifest
from perdure.checkpoint_io.format.sidecar import checkpoint_digest, decode_sidecar, digest_of, encode_sidecar
from perdure.checkpoint_io.format.structure import encode_structure, from_paths
from perdure.checkpoint_io.restore import locate, plan
from perdure.checkpoint_io.restore.restore import ShardLocations, StateMismatch, read, restore
from perdure.checkpoint_io.restore.saved_state import _leaf
from perdure.checkpoint_io.state.boxes import Box
from perdure.protocol.checkpoints import CommitOrder, Resume

from ..sample_checkpoints import flip_bit
from ..shards import SAVE, part, whole, write_shard

WORLD = 24
ROWS = torch.arange(2 * WORLD * 3, dtype=torch.float32).reshape(2 * WORLD, 3)
STORED = Path(__file__).parents[2] / "stored" / "bundle-2"


def write_rank(folder, rank, world, chunks, plain, values):
    """Write a shard with checksums and a structure, as a job does. plain: whole tensors that are no DTensors."""
    write_shard(folder, rank, world, {**chunks, **whole(plain)}, values)
    sidecar = decode_sidecar((folder / sidecar_name(rank)).read_bytes())
    tensors = {name: tensor for name, (_, _, tensor) in chunks.items()} | plain
    items = []
    for item in sidecar.items:
        digest = digest_of(tensors[item.fqn].numpy().tobytes()) if item.fqn in tensors else item.digest
        items.append(replace(item, digest=digest, index=0 if item.fqn in plain else None))
    structure = encode_structure(from_paths((item.path, _leaf(item)) for item in items))
    data = encode_sidecar(replace(sidecar, items=tuple(items), structure=structure))
    (folder / sidecar_name(rank)).write_bytes(data)
    return digest_of(data)


def committed(root, chunks=lambda rank: {}, plain=lambda rank: {}, values=lambda rank: {}, world=WORLD):
    """Commit what the functions return for each rank, and two rows of `w`. These run against the order of the ranks."""
    folder = root / saving_name(SAVE)
    digests = []
    for rank in range(world):
        own = {"w": part(ROWS[: 2 * world], 0, 2 * (world - 1 - rank), 2), **chunks(rank)}
        digests.append(write_rank(folder, rank, world, own, plain(rank), values(rank)))
    commit(root, CommitOrder(SAVE, world, checkpoint_digest(digests)), created=0.0)
    return root / committed_name(SAVE.step)


def resume_from(folder):
    manifest = read_manifest(folder)
    return Resume(manifest.save, manifest.world_size, bytes.fromhex(manifest.digest), durable=True)


class Reader:
    """Restores as a rank of a smaller world. A state's `w` is the rows from `first_row` on, as in a DTensor."""

    def __init__(self, monkeypatch):
        self.opened = set()
        self.first_row = 0
        needs_of = plan.needs_of

        def decode(data):
            sidecar = decode_sidecar(data)
            self.opened.add(sidecar.rank)
            return sidecar

        def with_rows(save, tensors):
            needs = needs_of(save, tensors)
            if "w" in needs:
                box = Box((self.first_row, 0), tuple(tensors["w"].shape))
                needs["w"] = plan.RequiredTensor("w", tensors["w"], tuple(ROWS.shape), box)
            return needs

        monkeypatch.setattr(locate, "decode_sidecar", decode)
        monkeypatch.setattr(plan, "needs_of", with_rows)

    def restore(self, folder, state, rank=3):
        self.opened.clear()
        return restore(state, resume_from(folder), ShardLocations(named=folder, rank=rank, world_size=WORLD - 4))


@pytest.fixture
def reader(monkeypatch):
    return Reader(monkeypatch)


@pytest.mark.parametrize("rank", [0, 3])
def test_only_the_overlapping_shards_are_opened(tmp_path, reader, rank):
    folder = committed(tmp_path, plain=lambda rank: {"same": torch.ones(2, 2)})
    reader.first_row = 9
    state = {"w": torch.zeros(3, 3), "same": torch.zeros(2, 2)}
    assert reader.restore(folder, state, rank).notes == ()
    assert torch.equal(state["w"], ROWS[9:12])
    assert state["same"].all()
    assert reader.opened == {0, rank, 18, 19}


def test_a_piece_is_assembled_from_the_pieces_that_overlap_it(tmp_path, reader):
    def name(row, count):
        return piece_name("key", PiecePlace((row, 0), (count, 3), (WORLD, 3)))

    folder = committed(tmp_path, plain=lambda rank: {name(rank, 1): ROWS[rank : rank + 1]})
    resume = resume_from(folder)
    pieces = {name(10, 2): torch.zeros(2, 3)}
    read(pieces, (), resume, ShardLocations(named=folder, rank=5, world_size=WORLD // 2), trust=False)
    assert torch.equal(pieces[name(10, 2)], ROWS[10:12])
    assert reader.opened == {5, 10, 11}


def test_a_value_that_differs_on_one_far_rank_is_noted(tmp_path, reader):
    folder = committed(tmp_path, values=lambda rank: {"count": int(rank == 13)})
    state = {"w": torch.zeros(2, 3), "count": -1}
    [note] = reader.restore(folder, state).notes
    assert note.startswith(f'"count": not the same on all {WORLD} ranks')
    assert state["count"] == 0
    assert reader.opened == {0, 3, 13, 23}


def test_weights_that_differ_on_one_far_rank_are_refused(tmp_path, reader):
    folder = committed(tmp_path, plain=lambda rank: {"shard": torch.full((2, 2), float(rank == 13))})
    with pytest.raises(StateMismatch, match='saved "shard" had different data'):
        reader.restore(folder, {"shard": torch.zeros(2, 2)})
    assert len(reader.opened) < WORLD


def test_a_chunk_that_differs_between_two_meshes_is_refused(tmp_path, reader):
    folder = committed(
        tmp_path, chunks=lambda rank: {"tp": part(torch.full((2, 2), float(rank == 13)), 0, rank % 2, 1)}
    )
    with pytest.raises(StateMismatch, match='saved "tp" had different data'):
        reader.restore(folder, {"tp": torch.zeros(2, 2)})


def test_an_entry_of_only_a_missing_rank_is_noted(tmp_path, reader):
    folder = committed(tmp_path, values=lambda rank: {"seen.all": 1} | ({"seen.last": 1} if rank == 22 else {}))
    [note] = reader.restore(folder, {"seen": {}}, rank=0).notes
    assert note.startswith('"seen.last": saved only by ranks that no longer exist')
    assert reader.opened == {0, 22}


@pytest.mark.parametrize(
    ("misfit", "why"),
    [({"far": torch.zeros(5)}, "has shape"), ({"far": torch.zeros(0)}, "has shape"), ({"new": torch.zeros(0)}, "new")],
)
def test_a_state_that_does_not_fit_is_refused_also_without_elements(tmp_path, reader, misfit, why):
    folder = committed(tmp_path, plain=lambda rank: {"far": torch.ones(4)} if rank == 13 else {})
    state = {"w": torch.zeros(2, 3), **misfit}
    reader.first_row = 9
    with pytest.raises(StateMismatch, match=why):
        reader.restore(folder, state)
    assert not state["w"].any()


@settings(max_examples=15, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(st.randoms(use_true_random=True))
def test_the_outcome_is_that_of_reading_all_sidecars(tmp_path_factory, reader, chance):
    def sometimes(make):
        """Return a function for entries that most ranks have, and in which few differ."""
        odd = set(chance.sample(range(WORLD), chance.choice([0, 1, 3])))
        lacking = set(chance.sample(range(WORLD), chance.choice([0, 0, 5])))
        return lambda rank: {} if rank in lacking else make(rank in odd)

    folder = committed(
        tmp_path_factory.mktemp("save"),
        plain=sometimes(lambda is_odd: {"matrix": torch.full((2, 2), float(is_odd))}),
        values=sometimes(lambda is_odd: {"count": int(is_odd)}),
    )
    rank = chance.randrange(WORLD - 4)
    reader.first_row = chance.randrange(len(ROWS) - 5)

    def outcome():
        state = {"w": torch.zeros(5, 3), "matrix": torch.zeros(2, 2), "count": -1}
        try:
            return reader.restore(folder, state, rank).notes, state["w"].tolist(), state["matrix"].tolist()
        except StateMismatch as error:
            return error.reasons

    guided = outcome()
    write_bundle(folder, Bundle(folder, WORLD, resume_from(folder).digest).digests)
    assert outcome() == guided
    assert len(reader.opened) == WORLD


def test_a_damaged_guide_is_reported_and_not_used(tmp_path, reader):
    folder = committed(tmp_path)
    digest = resume_from(folder).digest
    end = 8 * (folder / BUNDLE).stat().st_size
    begin = end - 8 * (8 + len(Bundle(folder, WORLD, digest).guide()) + len(digest))
    for position in {begin, begin + 63, end - 1, *random.Random(5).sample(range(begin, end), 50)}:
        flip_bit(folder / BUNDLE, position)
        assert "guide" in Bundle(folder, WORLD, digest).damage()
        flip_bit(folder / BUNDLE, position)
    flip_bit(folder / BUNDLE, end - 200)
    reader.restore(folder, state := {"w": torch.zeros(2, 3)})
    assert torch.equal(state["w"], ROWS[:2])
    assert len(reader.opened) == WORLD


def test_the_stored_guide_is_used(reader):
    assert [each.problem for each in verify_save(STORED) if each.problem] == []
    state = {"far": torch.zeros(4), "count": -1}
    where = ShardLocations(named=STORED, rank=1, world_size=2)
    [note] = restore(state, resume_from(STORED), where).notes
    assert note.startswith('"count": not the same on all 5 ranks')
    assert state["far"].all()
    assert reader.opened == {0, 1, 2, 4}

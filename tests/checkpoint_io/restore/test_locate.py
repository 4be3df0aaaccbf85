"""Locating shards: the order of locations, the fallback from a bad one, and detection of flipped bits."""

import os
import shutil
import signal
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from perdure.checkpoint_io.format.names import committed_name, data_name, local_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.checkpoint_io.restore.locate import Shards
from perdure.checkpoint_io.restore.restore import Restored, RestoreError, ShardLocations, restore
from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, ShardPlace, Tier, holders_of

from ..sample_checkpoints import flip_bit
from ..shards import SAVE, flip, resume_of, split, whole, write_shard
from .sample_values import Mine

WORLD = 2
FULL = torch.arange(6000, dtype=torch.float32).reshape(60, 100)


class Site:
    """A checkpoint on both tiers. Rank 0's shard is local to n0, where the reader runs, and rank 1's to n1."""

    def __init__(self, root: Path) -> None:
        self.durable = root / "durable" / committed_name(SAVE.step)
        self.here, self.there = (root / "local" / node / local_name(SAVE) for node in ("n0", "n1"))
        parts = split(FULL, WORLD)
        digests = [write_shard(self.durable, rank, WORLD, {"w": parts[rank]}, {f"v{rank}": rank}) for rank in range(2)]
        for rank, folder in enumerate((self.here, self.there)):
            self.copy(rank, self.durable, folder)
        self.reports: list[SaveReport] = []
        self.fetched: list[ShardPlace] = []
        self.resume = resume_of(digests, durable=True, local=True, holders=holders_of((ShardPlace(1, "n1", "a1"),)))
        self.where = ShardLocations(root / "durable", root / "local" / "n0", "n0", self.fetch, self.reports.append)

    @staticmethod
    def copy(rank: int, source: Path, target: Path) -> None:
        target.mkdir(parents=True, exist_ok=True)
        for name in (data_name(rank, 0), data_name(rank, 1), sidecar_name(rank)):
            shutil.copy(source / name, target / name)

    def fetch(self, save: SaveId, place: ShardPlace) -> None:
        assert save == SAVE
        self.fetched.append(place)
        self.copy(place.rank, self.there.parent.parent / place.node / local_name(SAVE), self.here)

    def restore(self, resume: Resume | None = None) -> Restored:
        state = {"w": torch.zeros_like(FULL), "v0": None, "v1": None}
        done = restore(state, resume or self.resume, self.where)
        assert torch.equal(state["w"], FULL)
        assert (state["v0"], state["v1"]) == (0, 1)
        return done

    def bad(self) -> set[tuple[Tier, int, str]]:
        assert all(report.event is SaveEvent.BAD and report.save == SAVE and report.why for report in self.reports)
        return {(report.tier, report.rank, report.node) for report in self.reports}


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_local_first_then_other_nodes(site: Site) -> None:
    shutil.rmtree(site.durable)
    done = site.restore()
    assert done.shards == ((0, Tier.LOCAL, "n0"), (1, Tier.LOCAL, "n1"))
    assert site.fetched == [ShardPlace(1, "n1", "a1")]
    assert site.reports == []
    # The second rank of the node finds what the first one fetched.
    assert site.restore().shards == ((0, Tier.LOCAL, "n0"), (1, Tier.LOCAL, "n0"))
    assert len(site.fetched) == 1


def test_durable_only(site: Site) -> None:
    shutil.rmtree(site.here.parent)
    done = site.restore(Resume(SAVE, WORLD, site.resume.digest, durable=True))
    assert {tier for _, tier, _ in done.shards} == {Tier.DURABLE}
    assert site.reports == []


@pytest.mark.parametrize("name", [data_name(0, 0), data_name(0, 1), sidecar_name(0)])
def test_any_flipped_bit_is_found_and_the_other_tier_read(site: Site, name: str) -> None:
    path = site.here / name
    good = path.read_bytes()
    for at in (0, 1, len(good) // 3, len(good) // 2, len(good) - 17, len(good) - 1):
        path.write_bytes(good)
        flip(path, at, at % 8)
        site.reports.clear()
        done = site.restore()
        assert (0, Tier.DURABLE, "") in done.shards, at
        assert site.bad() == {(Tier.LOCAL, 0, "n0")}, at


@pytest.mark.parametrize("damage", ["missing data", "missing sidecar", "short", "long", "folder", "empty sidecar"])
def test_damaged_shards(site: Site, damage: str) -> None:
    data, sidecar = site.here / data_name(0, 0), site.here / sidecar_name(0)
    if damage == "missing data":
        data.unlink()
    elif damage == "missing sidecar":
        sidecar.unlink()
    elif damage == "short":
        os.truncate(data, data.stat().st_size - 1)
    elif damage == "long":
        os.truncate(data, data.stat().st_size + 1)
    elif damage == "folder":
        data.unlink()
        data.mkdir()
    else:
        sidecar.write_bytes(b"")
    assert (0, Tier.DURABLE, "") in site.restore().shards
    assert site.bad() == {(Tier.LOCAL, 0, "n0")}


def test_shards_without_known_locations_are_silently_read_from_the_durable_tier(site: Site) -> None:
    """In a large world, a node receives only the locations of its own ranks' shards."""
    untold = msgspec.structs.replace(site.resume, holders=(), partial=True)
    done = site.restore(untold)
    assert done.shards == ((0, Tier.LOCAL, "n0"), (1, Tier.DURABLE, ""))
    assert site.bad() == set()
    assert site.fetched == []
    # A bad local shard is still reported, and so is a missing one that should be here.
    flip_bit(site.here / data_name(0, 0), 12345)
    assert site.restore(untold).shards[0] == (0, Tier.DURABLE, "")
    assert site.bad() == {(Tier.LOCAL, 0, "n0")}
    (site.here / sidecar_name(0)).unlink()
    site.reports.clear()
    site.restore(
        msgspec.structs.replace(untold, holders=holders_of((ShardPlace(0, "n0", "a0"), ShardPlace(0, "n9", "a9"))))
    )
    assert (Tier.LOCAL, 0, "n0") in site.bad()


def test_several_replicas_are_tried(site: Site) -> None:
    shutil.rmtree(site.durable)
    third = site.there.parent.parent / "n2" / local_name(SAVE)
    site.copy(1, site.there, third)
    flip(site.there / data_name(1, 0), 5000)
    places = (ShardPlace(1, "gone", "a3"), ShardPlace(1, "n1", "a1"), ShardPlace(1, "n2", "a2"))
    done = site.restore(Resume(SAVE, WORLD, site.resume.digest, local=True, holders=holders_of(places)))
    assert done.shards == ((0, Tier.LOCAL, "n0"), (1, Tier.LOCAL, "n2"))
    assert site.bad() == {(Tier.LOCAL, 1, "gone"), (Tier.LOCAL, 1, "n1")}


@pytest.mark.parametrize("damage", ["flipped", "missing"])
def test_a_replica_replaces_a_bad_local_shard(site: Site, damage: str) -> None:
    shutil.rmtree(site.durable)
    copy = site.there.parent.parent / "n2" / local_name(SAVE)
    site.copy(0, site.here, copy)
    if damage == "flipped":
        flip(site.here / data_name(0, 0), 5000)
    else:
        (site.here / sidecar_name(0)).unlink()
    places = (ShardPlace(0, "n0", "a0"), ShardPlace(0, "n2", "a2"), ShardPlace(1, "n1", "a1"))
    done = site.restore(Resume(SAVE, WORLD, site.resume.digest, local=True, holders=holders_of(places)))
    assert set(done.shards) == {(0, Tier.LOCAL, "n2"), (1, Tier.LOCAL, "n1")}
    assert site.bad() == {(Tier.LOCAL, 0, "n0")}, "it should have been there, and is told"


def test_the_error_lists_every_location_that_was_tried(site: Site) -> None:
    for folder in (site.there, site.durable):
        flip(folder / data_name(1, 0), 6000)
    with pytest.raises(RestoreError) as caught:
        site.restore()
    text = str(caught.value)
    for words in (
        "step 100",
        "shard 1:",
        "local tier of n1",
        "durable tier",
        "digest differs",
        "without them: 'w'",
    ):
        assert words in text
    assert caught.value.step == SAVE.step
    assert site.bad() == {(Tier.LOCAL, 1, "n1"), (Tier.DURABLE, 1, "")}


@pytest.mark.parametrize("name", [data_name(1, 0), sidecar_name(1)])
@pytest.mark.parametrize("damage", ["missing", "fails"])
def test_a_durable_shard_that_is_unreadable_here_is_not_reported_as_bad(site: Site, name: str, damage: str) -> None:
    """For example, the mount is missing or stale on one node."""
    path = site.durable / name
    path.unlink()
    if damage == "fails":
        path.symlink_to(path)  # ELOOP
    with pytest.raises(RestoreError, match="shard 1: durable tier"):
        site.restore(Resume(SAVE, WORLD, site.resume.digest, durable=True))
    assert site.reports == []
    assert not list(site.durable.glob("BAD*"))


def test_another_shard_with_the_same_elements_is_as_good(tmp_path: Path) -> None:
    folder = tmp_path / committed_name(SAVE.step)
    digests = [write_shard(folder, rank, 2, whole({"w": FULL})) for rank in range(2)]
    flip(folder / data_name(0, 0), 9000)
    state = {"w": torch.zeros_like(FULL)}
    reports: list[SaveReport] = []
    done = restore(state, resume_of(digests, durable=True), ShardLocations(save=tmp_path, on_bad=reports.append))
    assert torch.equal(state["w"], FULL)
    assert done.shards == ((1, Tier.DURABLE, ""),)
    assert [(report.rank, report.tier) for report in reports] == [(0, Tier.DURABLE)]


def test_a_shard_of_another_checkpoint_is_refused(site: Site) -> None:
    """For example, a later attempt at the same step has replaced the directory."""
    other = SaveId(SAVE.step, SAVE.attempt_id, SAVE.round + 1)
    write_shard(site.here, 0, WORLD, {"w": split(FULL + 1, WORLD)[0]}, {"v0": 9}, save=other)
    assert (0, Tier.DURABLE, "") in site.restore().shards
    assert "round 4" in site.reports[0].why


def test_an_intact_shard_that_was_not_committed_is_refused(site: Site) -> None:
    """Each sidecar is valid by itself; only the combined digest shows the difference."""
    site.copy(1, site.there, site.here)
    write_shard(site.here, 0, WORLD, {"w": split(FULL + 1, WORLD)[0]}, {"v0": 9})
    done = site.restore(Resume(SAVE, WORLD, site.resume.digest, local=True, durable=True))
    assert {tier for _, tier, _ in done.shards} == {Tier.DURABLE}
    assert site.bad() == {(Tier.LOCAL, -1, "n0")}
    # The shard is refused even if its contents would fit.
    site.reports.clear()
    write_shard(site.here, 0, WORLD, whole({"w": FULL[0], "v0": FULL}))
    site.restore(Resume(SAVE, WORLD, site.resume.digest, local=True, durable=True))
    assert site.bad() == {(Tier.LOCAL, -1, "n0")}
    write_shard(site.durable, 0, WORLD, {"w": split(FULL + 1, WORLD)[0]}, {"v0": 9})
    with pytest.raises(RestoreError, match="the committed digest is"):
        site.restore(Resume(SAVE, WORLD, site.resume.digest, durable=True))


def test_nothing_is_taken_from_a_tier_that_is_refused(tmp_path: Path) -> None:
    """The own shard is already in the plan when reading all sidecars shows that they are not the committed ones."""
    folders = tmp_path / "local" / local_name(SAVE), tmp_path / committed_name(SAVE.step)
    for folder, full in zip(folders, (FULL + 1, FULL), strict=True):
        parts = split(full, 3)
        digests = [write_shard(folder, rank, 3, {"w": parts[rank]}) for rank in range(3)]
    where = ShardLocations(tmp_path, tmp_path / "local", "n0", rank=0, world_size=3)
    state = {"w": torch.zeros_like(FULL)}
    done = restore(state, resume_of(digests, local=True, durable=True), where)
    assert torch.equal(state["w"], FULL)
    assert {tier for _, tier, _ in done.shards} == {Tier.DURABLE}


def test_a_user_class_on_the_local_tier(site: Site) -> None:
    """Proving that this job wrote it takes all sidecars, which are fetched only if a value needs the proof."""
    parts = split(FULL, WORLD)
    digests = [
        write_shard(folder, rank, WORLD, {"w": parts[rank]}, {"mine": Mine(1)} if rank == 0 else {"v1": 1})
        for rank, folder in enumerate((site.here, site.there))
    ]
    resume = resume_of(digests, local=True, holders=holders_of((ShardPlace(1, "n1", "a1"),)))
    restore({}, resume, site.where)
    assert site.fetched == []
    state: dict[str, Any] = {"mine": None}
    restore(state, resume, site.where)
    assert state["mine"] == Mine(1)
    assert site.fetched == [ShardPlace(1, "n1", "a1")]


def test_bits_in_any_chunk_of_a_large_file(tmp_path: Path) -> None:
    folder = tmp_path / committed_name(SAVE.step)
    big = torch.zeros(CHUNK * 5 // 2, dtype=torch.uint8)
    digest = write_shard(folder, 0, 1, whole({"big": big}))
    path = folder / data_name(0, 0)
    for chunk in range(3):
        with path.open("r+b") as file:
            file.seek(chunk * CHUNK + 100_000)
            file.write(b"\1")
        with pytest.raises(RestoreError, match=f"bytes {chunk * CHUNK} to"):
            restore({"big": torch.zeros_like(big)}, resume_of([digest], durable=True), ShardLocations(save=tmp_path))
        with path.open("r+b") as file:
            file.seek(chunk * CHUNK + 100_000)
            file.write(b"\0")
    state = {"big": torch.ones_like(big)}
    restore(state, resume_of([digest], durable=True), ShardLocations(save=tmp_path))
    assert torch.equal(state["big"], big)


def test_a_blocked_thread_does_not_delay_the_end_of_a_round(tmp_path: Path) -> None:
    """Remote shards are fetched in threads, and one thread hangs while the round ends."""

    class Over(BaseException):
        pass

    def over(*_: object) -> None:
        if not raised:
            raised.append(Over())
            raise raised[0]

    raised: list[Over] = []
    released, both = threading.Event(), threading.Barrier(2)
    over_with: list[ShardPlace] = []

    def fetch(save: SaveId, place: ShardPlace) -> None:
        interrupts = both.wait(120) == 0
        # Repeat the signal, as the runtime does: one that arrives just before a wait does not end it.
        while interrupts and not raised and not released.wait(0.02):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        released.wait(20)
        over_with.append(place)
        raise OSError("gone")

    places = tuple(ShardPlace(rank, "n1", "address") for rank in range(2))
    shards = Shards(
        resume_of([b""] * 2, local=True, holders=holders_of(places)),
        ShardLocations(local=tmp_path, node="n0", fetch=fetch),
    )
    former = signal.signal(signal.SIGUSR1, over)
    try:
        with pytest.raises(Over):
            list(shards.locate([0, 1]))
        assert not over_with
    finally:
        released.set()
        for thread in [each for each in threading.enumerate() if each.name.startswith("perdure-look")]:
            thread.join(20)
        signal.signal(signal.SIGUSR1, former)

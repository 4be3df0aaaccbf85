"""Committing a checkpoint: normally, killed at any point, concurrently, and on a full disk."""

import json
import os
import signal
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from perdure.checkpoint_io.daemon.execution import carry_out
from perdure.checkpoint_io.directory.catalog import inspect_committed, newest_usable, scan_durable
from perdure.checkpoint_io.directory.commit import commit, mark_to_keep
from perdure.checkpoint_io.directory.prune import sweep
from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.format import shards as sidecars
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import bad_name, committed_name, saving_name
from perdure.checkpoint_io.format.sidecar import BadFormat, decode_manifest, encode_manifest
from perdure.checkpoint_io.storage.commits.interface import CommitFailed
from perdure.checkpoint_io.storage.commits.stores import checkpoint_store
from perdure.checkpoint_io.storage.commits.tracker import point_tracker, read_tracker
from perdure.protocol.checkpoints import CommitOrder, SaveEvent, SaveId, checkpoint_digest

from ...suites import in_release
from ..sample_checkpoints import chunk, small_shard, write_shard, written_save

A = SaveId(100, 5, 1)
B = SaveId(100, 6, 0)


def problems(folder: Path) -> list[str]:
    return [each.problem for each in verify_save(folder) if each.problem]


def names(folder: Path) -> list[str]:
    return sorted(os.listdir(folder))


def test_a_written_checkpoint_gets_its_final_name(tmp_path: Path) -> None:
    order = written_save(tmp_path, A)
    manifest = commit(tmp_path, order, created=1234.5)
    assert (manifest.step, manifest.attempt_id, manifest.round, manifest.world_size) == (100, 5, 1, 2)
    assert manifest.nbytes == 2 * 4096 + 70
    assert manifest.digest == order.digest.hex()
    assert names(tmp_path) == ["iter_0000100", "latest_checkpointed_iteration.txt"]
    assert (tmp_path / "latest_checkpointed_iteration.txt").read_bytes() == b"100"
    folder = tmp_path / "iter_0000100"
    shards = ["__0.shard", "__0_0.distcp", "__0_1.distcp", "__1.shard", "__1_0.distcp"]
    assert names(folder) == [".metadata", *shards, "manifest.json", "metadata.json", "sidecars.bundle"]
    assert json.loads((folder / "metadata.json").read_bytes()) == {
        "sharded_backend": "torch_dist",
        "sharded_backend_version": 1,
        "common_backend": "torch",
        "common_backend_version": 1,
    }
    assert decode_manifest((folder / "manifest.json").read_bytes()).created == 1234.5
    assert problems(folder) == []


def test_committing_is_idempotent(tmp_path: Path) -> None:
    order = written_save(tmp_path, A)
    first = commit(tmp_path, order, created=1.0)
    before = {name: (tmp_path / "iter_0000100" / name).stat().st_mtime_ns for name in names(tmp_path / "iter_0000100")}
    assert commit(tmp_path, order, created=2.0) == first
    after = {name: (tmp_path / "iter_0000100" / name).stat().st_mtime_ns for name in names(tmp_path / "iter_0000100")}
    assert after == before


def test_many_shards(tmp_path: Path) -> None:
    assert commit(tmp_path, written_save(tmp_path, A, world_size=40), created=1.0).world_size == 40
    assert problems(tmp_path / "iter_0000100") == []


def test_little_memory_is_kept_per_chunk(tmp_path: Path) -> None:
    """10,000 ranks have millions of chunks."""
    ranks, tensors = 130, 100
    digests: list[bytes] = []
    for rank in range(ranks):
        items = [chunk(f"layer.{number}", (ranks, 8), (rank, 0), (1, 8)) for number in range(tensors)]
        digests.append(write_shard(tmp_path / saving_name(A), A, rank, ranks, items, b""))
    tracemalloc.start()
    try:
        commit(tmp_path, CommitOrder(A, ranks, checkpoint_digest(digests)), created=1.0)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak / (ranks * tensors) < 400


def test_each_shard_is_verified_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 10,000 ranks, each pass reads 10,000 files from the shared file system."""
    commit(tmp_path, written_save(tmp_path, msgspec.structs.replace(A, step=50)), created=1.0)
    proven: list[int] = []
    read = sidecars._decode_verified
    monkeypatch.setattr(
        sidecars, "_decode_verified", lambda data, rank, kind: (proven.append(rank), read(data, rank, kind))[1]
    )
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    assert sorted(proven) == [0, 1]
    assert read_tracker(tmp_path) == A.step


@pytest.mark.parametrize(
    ("harm", "says"),
    [
        ("digest", "the sidecars in .* have the digest .*, the ranks reported 0000"),
        ("truncated", "rank 1: __1_0.distcp has 4000 bytes, its sidecar says 4096"),
        ("lost", "rank 0: __0_1.distcp is missing"),
        ("torn sidecar", "rank 1: not a sidecar of perdure, or damaged"),
        ("other rank", "rank 1: __1.shard is the sidecar of rank 0"),
        ("other save", "rank 1: its shard belongs to step 100 .round 7., world size 2"),
        ("other world", "rank 1: its shard belongs to step 100 .round 1., world size 3"),
        ("never written", "there is no .*saving_0000100.5-1, and .*iter_0000100 does not exist either"),
    ],
)
def test_shards_that_differ_from_their_reports_are_not_committed(tmp_path: Path, harm: str, says: str) -> None:
    order = written_save(tmp_path, A)
    ours = tmp_path / saving_name(A)
    if harm == "digest":
        order = CommitOrder(A, 2, bytes(16))
    elif harm == "truncated":
        os.truncate(ours / "__1_0.distcp", 4000)
    elif harm == "lost":
        (ours / "__0_1.distcp").unlink()
    elif harm == "torn sidecar":
        os.truncate(ours / "__1.shard", 60)
    elif harm == "other rank":
        (ours / "__1.shard").write_bytes((ours / "__0.shard").read_bytes())
    elif harm == "other save":
        small_shard(ours, SaveId(100, 5, 7), 1, 2)
    elif harm == "other world":
        small_shard(ours, A, 1, 3)
    else:
        ours.rename(tmp_path / "elsewhere")
    with pytest.raises(CommitFailed, match=says):
        commit(tmp_path, order, created=1.0)
    assert not (tmp_path / "iter_0000100").exists()
    assert read_tracker(tmp_path) is None


def test_a_lost_sidecar_is_named(tmp_path: Path) -> None:
    order = written_save(tmp_path, A)
    (tmp_path / saving_name(A) / "__1.shard").unlink()
    with pytest.raises(FileNotFoundError, match=r"__1\.shard"):
        commit(tmp_path, order, created=1.0)


def test_a_step_is_committed_once(tmp_path: Path) -> None:
    first = commit(tmp_path, written_save(tmp_path, A), created=1.0)
    assert commit(tmp_path, written_save(tmp_path, B), created=2.0) == first
    assert names(tmp_path) == ["iter_0000100", "latest_checkpointed_iteration.txt"]
    assert problems(tmp_path / "iter_0000100") == []


def test_a_good_checkpoint_is_replaced_if_the_order_names_it(tmp_path: Path) -> None:
    """Its data was found corrupt, or the job has rolled back from it."""
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    order = msgspec.structs.replace(written_save(tmp_path, B), over=A)
    assert commit(tmp_path, order, created=2.0).digest == order.digest.hex()
    assert problems(tmp_path / "iter_0000100") == []
    assert (tmp_path / bad_name(A) / "BAD").read_text() != ""
    assert commit(tmp_path, order, created=3.0).created == 2.0


def test_a_checkpoint_to_keep_stays_usable_when_its_step_is_repeated(tmp_path):
    order = written_save(tmp_path, A)
    mark_to_keep(tmp_path, A)
    commit(tmp_path, order, created=1.0)
    commit(tmp_path, msgspec.structs.replace(written_save(tmp_path, B), over=A), created=2.0)
    found = {(each.save, each.usable, each.is_kept, each.set_aside) for each in scan_durable(tmp_path)}
    assert found == {(A, True, True, True), (B, True, False, False)}


@pytest.mark.parametrize("harm", ["marked", "shard marked", "truncated", "no manifest", "nothing readable"])
def test_an_unusable_checkpoint_is_replaced(tmp_path: Path, harm: str) -> None:
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    old = tmp_path / "iter_0000100"
    if harm == "marked":
        mark_bad(old, "a bit flipped")
    elif harm == "shard marked":
        mark_bad(old, "a bit flipped", 1)
    elif harm == "truncated":
        os.truncate(old / "__1_0.distcp", 0)
    else:
        (old / "manifest.json").unlink()
    if harm == "nothing readable":
        for rank in range(2):
            os.truncate(old / f"__{rank}.shard", 3)
    order = written_save(tmp_path, B)
    assert commit(tmp_path, order, created=2.0).digest == order.digest.hex()
    assert problems(old) == []
    moved = tmp_path / bad_name(B if harm == "nothing readable" else A)
    assert (moved / "__0_0.distcp").stat().st_size == 4096
    assert (moved / "BAD").read_text() != "" or harm == "shard marked"
    assert read_tracker(tmp_path) == 100


def test_a_foreign_directory_is_kept(tmp_path: Path) -> None:
    order = written_save(tmp_path, A)
    final = tmp_path / "iter_0000100"
    final.mkdir()
    (final / ".metadata").write_bytes(b"of dcp.save")
    with pytest.raises(
        CommitFailed, match=r"iter_0000100 exists and is not perdure's \(not written by perdure\); move it"
    ):
        commit(tmp_path, order, created=1.0)
    (final / ".metadata").rename(final / "notes.txt")
    with pytest.raises(CommitFailed, match="neither a manifest nor DCP's"):
        commit(tmp_path, order, created=1.0)
    assert (final / "notes.txt").read_bytes() == b"of dcp.save"
    (final / "notes.txt").unlink()
    commit(tmp_path, order, created=1.0)  # an empty directory may be replaced
    assert problems(final) == []


def test_the_tracker_names_the_newest_good_one(tmp_path: Path) -> None:
    steps = [SaveId(step, 5, 1) for step in (300, 100, 200)]
    named: list[int | None] = []
    for save in steps:
        commit(tmp_path, written_save(tmp_path, save), created=1.0)
        named.append(read_tracker(tmp_path))
    assert named == [300, 300, 300]
    mark_bad(tmp_path / "iter_0000300", "bad")
    point_tracker(checkpoint_store(tmp_path))
    assert read_tracker(tmp_path) == 200
    (tmp_path / "iter_9999999").mkdir()
    (tmp_path / "latest_checkpointed_iteration.txt").write_text("torn\x00")
    point_tracker(checkpoint_store(tmp_path))
    assert (tmp_path / "latest_checkpointed_iteration.txt").read_bytes() == b"200"


# ---- killed anywhere ------------------------------------------------------------------------------------------

DRIVER = '''
import os, shutil, signal, sys
from pathlib import Path
from types import SimpleNamespace
from perdure.checkpoint_io.directory.commit import commit
from perdure.protocol.checkpoints import CommitOrder, SaveEvent, SaveId

root, orders, processes = Path(sys.argv[1]), eval(sys.argv[2]), int(sys.argv[3])
CHANGES = ("open", "os.rename", "os.remove", "os.rmdir", "os.listdir", "os.scandir")
seen = 0

def run(folder, kill_at, order):
    """Publishes in a child that kills itself before its n-th call that may change something."""
    child = os.fork()
    if child:
        return child
    def hook(event, args):
        global seen
        if event in CHANGES:
            seen += 1
            if seen == kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
    sys.addaudithook(hook)
    try:
        commit(folder, order, created=1.0)
    except BaseException as error:
        print(repr(error), file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)

number, killed = 0, True
while killed:
    number += 1
    folder = root / str(number)
    shutil.copytree(root / "start", folder)
    children = [run(folder, number, orders[each % len(orders)]) for each in range(processes)]
    ends = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    print(number, *ends, flush=True)
    killed = -signal.SIGKILL in ends
'''


def killed_everywhere(root: Path, orders: list[CommitOrder], processes: int = 1) -> list[tuple[Path, list[int]]]:
    """Kill `commit` before each of its steps in turn, and return what it leaves and how its processes ended."""
    command = [sys.executable, "-c", DRIVER, str(root), repr(orders), str(processes)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    lines = [[int(word) for word in line.split()] for line in done.stdout.splitlines()]
    return [(root / str(number), ends) for number, *ends in lines]


def only_whole_ones(folder: Path, named: int | None) -> None:
    """Check that every committed checkpoint is complete, and that the tracker names one of them or still `named`."""
    good = {each.step for each in scan_durable(folder) if each.usable}
    for name in names(folder):
        if name.startswith("iter_") and "." not in name:
            whole = inspect_committed(folder / name)
            assert whole is not None
            assert whole.bad or problems(folder / name) == []
    assert read_tracker(folder) in good | {named}


@pytest.mark.parametrize("before", ["nothing", "an older one", "a bad one", "a good one"])
def test_a_commit_survives_a_kill_at_any_point(tmp_path: Path, before: str) -> None:
    start = tmp_path / "start"
    start.mkdir()
    if before != "nothing":
        commit(start, written_save(start, SaveId(80, 5, 0)), created=1.0)
    if before in ("a bad one", "a good one"):
        commit(start, written_save(start, A), created=1.0)
    if before == "a bad one":
        mark_bad(start / "iter_0000100", "a bit flipped")
        point_tracker(checkpoint_store(start))
    order = written_save(start, B)
    named = read_tracker(start)
    runs = killed_everywhere(tmp_path, [order])
    assert len(runs) > 15
    assert [ends for _, ends in runs] == [[-signal.SIGKILL]] * (len(runs) - 1) + [[0]]
    for folder, _ in runs:
        only_whole_ones(folder, named)
        manifest = commit(folder, order, created=2.0)
        assert (manifest.attempt_id, manifest.round) == ((5, 1) if before == "a good one" else (6, 0))
        assert problems(folder / "iter_0000100") == []
        assert read_tracker(folder) == 100
        assert sweep(folder) == []
        others = {"nothing": [], "a bad one": ["iter_0000080", "bad_0000100.5-1"]}.get(before, ["iter_0000080"])
        assert names(folder) == sorted([*others, "iter_0000100", "latest_checkpointed_iteration.txt"])
        assert not [name for name in names(folder / "iter_0000100") if name.startswith(".new-")]


@pytest.mark.slow
@pytest.mark.parametrize("replaced", [in_release(False), True])
def test_concurrent_commits_survive_kills(tmp_path: Path, replaced: bool) -> None:
    start = tmp_path / "start"
    start.mkdir()
    if replaced:
        commit(start, written_save(start, B), created=1.0)
        mark_bad(start / "iter_0000100", "a bit flipped")
    orders = [written_save(start, A), written_save(start, SaveId(120, 5, 1))]
    named = read_tracker(start)
    for folder, ends in killed_everywhere(tmp_path, orders, processes=4):
        assert set(ends) <= {0, -signal.SIGKILL}
        only_whole_ones(folder, named)
        if 0 in ends[1::2] and not any(ends[::2]):
            assert read_tracker(folder) == 120, "the older one's publishers do not have the last word"
        for order in orders:
            commit(folder, order, created=2.0)
            assert problems(folder / committed_name(order.save.step)) == []
        assert read_tracker(folder) == 120


# ---- no room --------------------------------------------------------------------------------------------------


@pytest.fixture
def tiny(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KB."""
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")
    folder = tmp_path / "tiny"
    folder.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", folder], check=False, timeout=300)
    if mounted.returncode != 0:
        pytest.skip("this machine does not allow to mount a file system")
    yield folder
    subprocess.run(["umount", folder], check=True, timeout=300)


@pytest.mark.parametrize("room", range(5))
def test_a_full_disk_commits_nothing(tiny: Path, room: int) -> None:
    """room: the free pages. The bundle, .metadata, metadata.json, the manifest and the tracker need one each."""
    commit(tiny, written_save(tiny, SaveId(80, 5, 0)), created=1.0)
    order = written_save(tiny, A)
    filler = tiny / "filler"
    free = os.statvfs(tiny)
    filler.write_bytes(bytes((free.f_bavail - room) * free.f_bsize))
    reported: list[str] = []
    if room == 4:
        commit(tiny, order, created=1.0, warn=reported.append)
        assert "may name an older step than 100: " in reported[0], "only the tracker has no room"
    else:
        with pytest.raises(OSError, match="No space"):
            commit(tiny, order, created=1.0)
    assert read_tracker(tiny) == 80
    assert (tiny / "iter_0000100").exists() == (room == 4)
    assert problems(tiny / "iter_0000080") == []
    assert not list(tiny.rglob(".new-*"))
    filler.unlink()
    commit(tiny, order, created=2.0)
    assert problems(tiny / "iter_0000100") == []
    assert read_tracker(tiny) == 100


# ---- the manifest ---------------------------------------------------------------------------------------------


def test_every_bit_of_a_manifest_counts(tmp_path: Path) -> None:
    data = encode_manifest(commit(tmp_path, written_save(tmp_path, A), created=1234.567))
    assert data == (tmp_path / "iter_0000100" / "manifest.json").read_bytes()
    for position in range(len(data) * 8):
        flipped = bytearray(data)
        flipped[position // 8] ^= 1 << position % 8
        with pytest.raises(BadFormat):
            decode_manifest(bytes(flipped))
    for end in range(len(data)):
        with pytest.raises(BadFormat):
            decode_manifest(data[:end])


def test_the_tracker_follows_a_rollback(tmp_path: Path) -> None:
    """A later job resumes from step 100, replaces the older job's step 200, and leaves its step 300 behind."""
    for step in (100, 200, 300):
        commit(tmp_path, written_save(tmp_path, msgspec.structs.replace(A, step=step)), created=1.0)
    again = msgspec.structs.replace(A, step=200, attempt_id=A.attempt_id + 1)
    over = msgspec.structs.replace(A, step=200)
    commit(tmp_path, msgspec.structs.replace(written_save(tmp_path, again), over=over), created=1.0)
    assert read_tracker(tmp_path) == 200
    commit(tmp_path, written_save(tmp_path, msgspec.structs.replace(again, step=250)), created=1.0)
    assert read_tracker(tmp_path) == 250
    assert newest_usable(tmp_path) == 250
    late = msgspec.structs.replace(A, step=260)  # the older job had no time to commit it
    commit(tmp_path, written_save(tmp_path, late), created=1.0)
    assert read_tracker(tmp_path) == 250


def test_the_daemon_keeps_the_shards_until_the_controller_has_learned_who_has_the_name(tmp_path):
    """The ledger holds only the newest checkpoints, so the first order after a long rollback names no rival."""
    begin = SimpleNamespace(save=str(tmp_path), node="n0")
    carry_out(msgspec.structs.replace(written_save(tmp_path, A), keeps=True), begin, print, print)
    order = written_save(tmp_path, B)
    found, failed = carry_out(order, begin, print, print)
    assert (found.save, found.is_kept, failed.save, failed.event) == (A, True, B, SaveEvent.COMMIT_FAILED)
    (committed,) = carry_out(msgspec.structs.replace(order, over=A), begin, print, print)
    assert (committed.save, problems(tmp_path / "iter_0000100")) == (B, [])

"""The promises of a checkpoint directory, in a bucket of a real S3 server."""

import fractions
import functools
import os
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from perdure.checkpoint_io.daemon.execution import carry_out_sweep
from perdure.checkpoint_io.daemon.inventory import durable_inventory
from perdure.checkpoint_io.directory import claim
from perdure.checkpoint_io.directory.catalog import files_of, newest_usable, saving_directory, scan_durable
from perdure.checkpoint_io.directory.commit import commit, mark_certified
from perdure.checkpoint_io.directory.fence import Fence, Fenced
from perdure.checkpoint_io.directory.prune import prune, sweep
from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.format.directory_key import NoKey, contents_of, make_key, read_keys, seal
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import MANIFEST, MANIFEST_LIMIT, committed_name
from perdure.checkpoint_io.format.sidecar import checkpoint_digest, decode_sidecar, digest_of, encode_sidecar
from perdure.checkpoint_io.restore import outages
from perdure.checkpoint_io.restore.restore import RestoreError, ShardLocations, Untrusted, restore
from perdure.checkpoint_io.storage import objects
from perdure.checkpoint_io.storage.commits.interface import CommitFailed
from perdure.checkpoint_io.storage.commits.marker import commit as object_commit
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.checkpoint_io.storage.location import location_of
from perdure.protocol.checkpoints import CommitOrder, ControllerTerm, JobIdentity, Resume, SaveId, Sweep, Tier
from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.agent_daemon import Begin

from ..shards import split, write_shard

WEIGHT = torch.arange(24.0).reshape(6, 4)
FIRST, SECOND, LATER = SaveId(10, 0xA, 0), SaveId(10, 0xB, 0), SaveId(20, 0xA, 0)


@pytest.fixture
def root(s3, monkeypatch, tmp_path):
    monkeypatch.setattr(objects, "FIRST_PAUSE_S", 0.001)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return location_of(f"{s3.url}/run")


@pytest.fixture
def upload(root, tmp_path):
    """Return a function that writes the shards of two ranks, and returns the order to commit them."""

    def write(save, weight=WEIGHT, values=None, key=None, function=0):
        digests = []
        for rank, chunk in enumerate(split(weight, 2)):
            write_shard(tmp_path / str(save), rank, 2, {"weight": chunk}, values, save=save)
            path = tmp_path / str(save) / f"__{rank}.shard"
            sidecar = replace(decode_sidecar(path.read_bytes()), function=function)
            path.write_bytes(encode_sidecar(replace(sidecar, seal=seal(key, contents_of(sidecar)) if key else b"")))
            digests.append(digest_of(path.read_bytes()))
        for path in (tmp_path / str(save)).iterdir():
            (saving_directory(root, save) / path.name).write(path.read_bytes())
        return CommitOrder(save, 2, checkpoint_digest(digests))

    return write


def committed(root, order, **options):
    return commit(root, order, created=0.0, **options).save


def listed(root):
    return {each.save: (each.kind.value, each.usable) for each in scan_durable(root)}


def restored(root, save, state=None, **where):
    state = state or {"weight": torch.zeros(6, 4)}
    restore(state, Resume(save, 2, durable=True), ShardLocations(save=root, rank=0, world_size=1, **where))
    return state


def begin(root):
    return Begin("n0", "", str(root), None, 60.0, None, True, lists_all=True)


def test_one_conditional_write_makes_a_checkpoint_visible(s3, root, upload):
    order, held = upload(FIRST), s3.proxy.hold("PUT", "iter_0000010/manifest.json")
    with ThreadPoolExecutor() as pool:
        commits = [pool.submit(committed, root, order) for _ in range(2)]
        held.wait(2)
        before = listed(root), newest_usable(root)
        held.release()
    assert (before, [each.result() for each in commits]) == (({FIRST: ("saving", False)}, None), [FIRST, FIRST])
    mark_certified(root, FIRST)
    assert (listed(root), read_tracker(root)) == ({FIRST: ("committed", True)}, 10)
    assert scan_durable(root)[0].certified
    assert not any(each.problem for each in verify_save(files_of(root / "iter_0000010")))
    assert torch.equal(restored(root, FIRST)["weight"], WEIGHT)
    prune(root, FIRST, Tier.DURABLE, warn=pytest.fail)
    assert s3.keys() == ["run/latest_checkpointed_iteration.txt"]


def test_of_two_racing_checkpoints_of_a_step_one_wins(s3, root, upload):
    orders, held = [upload(FIRST), upload(SECOND)], s3.proxy.hold("PUT", "iter_0000010/manifest.json")
    with ThreadPoolExecutor() as pool:
        commits = [pool.submit(committed, root, order) for order in orders]
        held.wait(2)
        held.release()
    (winner,) = {each.result() for each in commits}
    assert listed(root) == {winner: ("committed", True)}


def test_an_incomplete_or_altered_checkpoint_is_not_committed(s3, root, upload):
    order = upload(FIRST)
    with pytest.raises(CommitFailed, match="digest"):
        committed(root, replace(order, digest=bytes(16)))
    s3.delete("run/iter_0000010/10-a-0/__1_0.distcp")
    with pytest.raises(CommitFailed, match="missing"):
        committed(root, order)
    assert newest_usable(root) is None


@pytest.mark.parametrize("names", [(".metadata", "__0_0.distcp"), ("manifest.json", "__0.shard"), ("notes.txt",)])
def test_the_users_objects_are_not_replaced(s3, root, upload, names):
    for name in names:
        s3.put(f"run/iter_0000010/{name}", b"the user's")
    with pytest.raises(CommitFailed, match="is not perdure's"):
        committed(root, upload(FIRST))
    prune(root, FIRST, Tier.DURABLE, warn=pytest.fail)
    assert [s3.get(key) for key in s3.keys("run/")] == [b"the user's"] * len(names)


def test_a_replaced_checkpoint_stays_until_it_is_pruned(root, upload):
    committed(root, upload(FIRST))
    assert committed(root, replace(upload(SECOND, WEIGHT + 1), over=FIRST)) == SECOND
    assert listed(root) == {FIRST: ("other", False), SECOND: ("committed", True)}
    prune(root, FIRST, Tier.DURABLE, warn=pytest.fail)
    assert listed(root) == {SECOND: ("committed", True)}


def test_another_functions_checkpoint_is_set_aside(root, upload):
    committed(root, upload(FIRST))
    committed(root, replace(upload(SECOND, WEIGHT + 1, function=1), over=FIRST))
    assert {(each.save, each.usable, each.set_aside) for each in scan_durable(root)} == {
        (FIRST, True, True),
        (SECOND, True, False),
    }
    assert torch.equal(restored(root, FIRST)["weight"], WEIGHT)


def test_quarantined_checkpoints_are_bounded(root, upload):
    for round in range(5):
        committed(root, upload(save := SaveId(10, 0xA, round)))
        mark_bad(saving_directory(root, save), "injected")
    assert len(listed(root)) == 3


def test_a_damaged_commit_record_is_reported_and_replaced(s3, root, upload):
    committed(root, upload(FIRST))
    s3.put("run/iter_0000010/manifest.json", b"damaged")
    assert listed(root) == {FIRST: ("committed", False)}
    assert committed(root, upload(SECOND)) == SECOND


def test_a_deletion_does_not_remove_the_checkpoint_that_takes_the_name(s3, root, upload):
    committed(root, upload(FIRST))
    order, held = replace(upload(SECOND), over=FIRST), s3.proxy.hold("PUT", "iter_0000010/manifest.json", times=1)
    with ThreadPoolExecutor() as pool:
        deletion = pool.submit(prune, root, FIRST, Tier.DURABLE, warn=pytest.fail)
        held.wait()
        committed(root, order)
        held.release()
    assert (deletion.result(), listed(root)) == ([], {SECOND: ("committed", True)})


def test_a_slow_deletion_does_not_remove_the_record_that_has_replaced_its_notice(s3, root, upload, monkeypatch):
    monkeypatch.setattr(object_commit, "DELETION_S", 0.0)
    committed(root, upload(FIRST))
    order, held = upload(SECOND), s3.proxy.hold("POST|DELETE", times=1)
    with ThreadPoolExecutor() as pool:
        deletion = pool.submit(prune, root, FIRST, Tier.DURABLE, warn=pytest.fail)
        held.wait()
        committed(root, order)
        held.release()
    assert (deletion.result(), listed(root)) == ([], {SECOND: ("committed", True)})
    assert b"b-0/__0_0" in s3.get("run/iter_0000010/.metadata")
    s3.delete("run/iter_0000010/manifest.json")
    carry_out_sweep(Sweep(0xB, Tier.DURABLE, ()), begin(root))
    assert committed(root, order) == SECOND, "its files outlast the loss of the record"


def test_a_sweep_finishes_an_interrupted_commit_and_deletion(s3, root, upload, monkeypatch):
    committed(root, upload(FIRST))
    order = upload(LATER)
    rules = [s3.proxy.refuse("AccessDenied", "POST|DELETE"), s3.proxy.refuse("AccessDenied", "PUT", "20/.metadata")]
    for interrupted in (lambda: prune(root, FIRST, Tier.DURABLE, warn=pytest.fail), lambda: committed(root, order)):
        with pytest.raises(OSError, match="403"):
            interrupted()
    for rule in rules:
        rule.release()
    assert sweep(root) == []
    assert (listed(root), b"a-0/__0_0" in s3.get("run/iter_0000020/.metadata")) == ({LATER: ("committed", True)}, True)
    s3.put("run/iter_0000010/manifest.json", b"deleted 10-a-0")
    monkeypatch.setattr(object_commit, "DELETION_S", 0.0)
    assert committed(root, upload(SECOND)) == SECOND


def test_the_inventory_offers_written_checkpoints_and_the_last_sweep_spares_committed_ones(s3, root, upload):
    committed(root, upload(FIRST))
    upload(LATER)
    upload(unfinished := SaveId(30, 0xA, 0))
    s3.delete("run/iter_0000030/30-a-0/__1.shard")
    found = {(each.save, each.event.name) for each in durable_inventory(begin(root)).reports}
    assert found == {(FIRST, "COMMITTED"), (LATER, "WRITTEN"), (unfinished, "COMMIT_FAILED")}
    carry_out_sweep(Sweep(0xA, Tier.DURABLE, (LATER,)), begin(root))
    assert listed(root).keys() == {FIRST, LATER}


@pytest.mark.parametrize("path", ["10/manifest.json", "10/10-a-0/__1.shard", "20/20-a-0/__1.shard", "prefix=run/iter"])
def test_a_scan_fails_instead_of_hiding_a_checkpoint(s3, root, upload, path):
    committed(root, upload(FIRST))
    upload(LATER)
    s3.proxy.refuse("ExpiredToken", "GET", path)
    with pytest.raises(OSError, match="ExpiredToken"):
        durable_inventory(begin(root))


def test_a_replaced_controller_neither_commits_nor_deletes(s3, root, upload):
    old, new = (Fence(root, "job", ControllerTerm(1, number, number)) for number in (1, 2))
    committed(root, upload(FIRST), guard=old.check)
    order = upload(LATER)
    new.put_up()
    with pytest.raises(Fenced):
        committed(root, order, guard=old.check)
    with pytest.raises(Fenced):
        prune(root, FIRST, Tier.DURABLE, warn=pytest.fail, guard=old.check)
    assert (newest_usable(root), committed(root, order, guard=new.check)) == (10, LATER)


def test_one_job_owns_the_location(s3, root, monkeypatch):
    for name in ("PATIENCE_S", "RACE_S", "REFRESH_S"):
        monkeypatch.setattr(claim, name, 0.0)
    first, second, third = (claim.DirectoryClaim(root, JobIdentity(x, x, "/run"), this_process()) for x in "abc")
    first.hold()
    first.hold()
    with pytest.raises(claim.DirectoryInUse, match="job a"):
        second.hold()
    monkeypatch.setattr(claim, "boot_id", lambda: "another host")
    monkeypatch.setattr(claim, "ANCIENT_S", 0.0)
    third.hold()
    with pytest.raises(claim.DirectoryInUse, match=r"job c .* took over"):
        first.hold()
    for each in (first, second, third):
        each.release()
    assert s3.keys() == []


def test_a_flipped_bit_is_found_by_restores_and_marked(s3, root, upload):
    committed(root, upload(FIRST))
    data = bytearray(s3.get(key := "run/iter_0000010/10-a-0/__1_0.distcp"))
    data[-1] ^= 1
    s3.put(key, bytes(data))
    assert any("corrupt" in each.problem for each in verify_save(saving_directory(root, FIRST)) if each.problem)
    with pytest.raises(RestoreError, match="corrupt"):
        restored(root, FIRST)
    assert newest_usable(root) is None


def test_a_restore_reads_in_parallel_and_waits_for_the_store(s3, root, upload, monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_S", 0.001)
    committed(root, upload(FIRST, weight := torch.rand(2, 5 << 20)))
    refused = s3.proxy.refuse("ExpiredToken", "GET", "distcp")
    with pytest.raises(RestoreError, match="ExpiredToken"):
        restored(root, FIRST, {"weight": torch.zeros_like(weight)})
    assert newest_usable(root) == 10, "an outage is no evidence against the checkpoint"
    refused.release()
    s3.proxy.refuse("ExpiredToken", "HEAD", "distcp", times=3)
    held = s3.proxy.hold("GET", "distcp")
    with ThreadPoolExecutor() as pool:
        state = pool.submit(restored, root, FIRST, {"weight": torch.zeros_like(weight)}, patience_s=120)
        held.wait(2)
        held.release()
    assert torch.equal(state.result()["weight"], weight)


@pytest.mark.parametrize("secret", ["", "the secret of this user"])
def test_write_access_is_not_enough_to_get_a_pickle_trusted(s3, root, upload, monkeypatch, tmp_path, secret):
    values = {"call": functools.partial(fractions.Fraction, 1)}
    others = make_key(tmp_path)
    monkeypatch.setenv("PERDURE_SIGNING_KEY", secret)
    committed(root, upload(FIRST, values=values, key=make_key(root)))
    assert restored(root, FIRST, {"call": None})["call"]() == 1
    assert not [key for key in s3.keys("run/") if "key" in key]
    s3.put(f"run/.perdure-key-{os.geteuid()}", (tmp_path / f".perdure-key-{os.geteuid()}").read_bytes())
    committed(root, upload(LATER, values=values, key=others))
    with pytest.raises(Untrusted):
        restored(root, LATER, {"call": None})
    monkeypatch.setenv("PERDURE_SIGNING_KEY", "short")
    with pytest.raises(NoKey, match="fewer than 16"):
        read_keys(root)


def test_the_stored_sample_opens(s3, root):
    with tarfile.open(Path(__file__).parents[2] / "stored/bucket-1.tar.xz") as archive:
        for member in archive:
            s3.put(member.name, archive.extractfile(member).read())
    assert listed(root) == {FIRST: ("committed", True), SECOND: ("committed", True), LATER: ("committed", True)}
    assert torch.equal(restored(root, SECOND)["weight"], WEIGHT + 1)


def test_an_oversized_manifest_makes_a_checkpoint_unreadable(root, upload):
    committed(root, upload(FIRST))
    (root / committed_name(FIRST.step) / MANIFEST).write(bytes(MANIFEST_LIMIT + 1))
    (found,) = scan_durable(root)
    assert found.is_unreadable
    assert f"{root / committed_name(FIRST.step) / MANIFEST} has 1,048,577 bytes, and the limit is" in found.why

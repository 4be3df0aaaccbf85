"""A scan inspects only the checkpoints that a job may need, and an unreadable one matters only if it is among them."""

import errno
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.daemon import candidates, inventory
from perdure.checkpoint_io.daemon.candidates import VERIFIED, UnreadableCheckpoint
from perdure.checkpoint_io.daemon.inventory import durable_inventory, local_inventory
from perdure.checkpoint_io.directory.catalog import saving_directory
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.training_file import IN_HOME, write_training
from perdure.checkpoint_io.format.marks import KEEP, mark_bad
from perdure.checkpoint_io.format.names import MANIFEST, MANIFEST_LIMIT, committed_name
from perdure.checkpoint_io.format.sidecar import checkpoint_digest, decode_sidecar, digest_of, encode_sidecar
from perdure.checkpoint_io.storage.commits import found
from perdure.checkpoint_io.storage.commits.marker.layout import DELETED, data_directory
from perdure.checkpoint_io.storage.commits.stores import checkpoint_store
from perdure.checkpoint_io.storage.directory import DirectoryStorage
from perdure.checkpoint_io.storage.location import location_of
from perdure.protocol import checkpoints
from perdure.protocol.checkpoints import CommitOrder, SaveEvent, SaveId
from perdure.protocol.messages.agent_daemon import Begin
from perdure.protocol.training import Rollback, TrainingRecord

from ..sample_checkpoints import local_save_of, small_shard, written_save

WINDOW = 4


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(checkpoints, "RESUME_CANDIDATES", WINDOW)


@pytest.fixture
def add(tmp_path_factory):
    """Return a function that commits checkpoints of one rank."""
    scratch = tmp_path_factory.mktemp("shard")

    def commit_steps(root, steps, attempt_id=7, round=0, function=0, over=None):
        for step in steps:
            save = SaveId(step, attempt_id, round)
            small_shard(scratch, save, 0, 1)
            sidecar = encode_sidecar(replace(decode_sidecar((scratch / "__0.shard").read_bytes()), function=function))
            (scratch / "__0.shard").write_bytes(sidecar)
            directory = saving_directory(root, save)
            if isinstance(directory, Path):
                shutil.copytree(scratch, directory)
            else:
                for path in scratch.iterdir():
                    (directory / path.name).write(path.read_bytes())
            replaced = over and SaveId(step, *over)
            commit(root, CommitOrder(save, 1, checkpoint_digest([digest_of(sidecar)]), over=replaced), created=0.0)

    return commit_steps


@pytest.fixture
def verified(monkeypatch):
    """Return the steps whose sidecars have been read."""
    steps = []
    read_all = found.read_all

    def noted(directory, save, world_size):
        steps.append(save.step)
        return read_all(directory, save, world_size)

    monkeypatch.setattr(found, "read_all", noted)
    return steps


def scanned(root, **changes):
    return durable_inventory(replace(Begin("n0", "", str(root), None, 20.0, None, True), **changes))


def usable(root, **changes):
    return sorted(
        report.save.step for report in scanned(root, **changes).reports if report.event is SaveEvent.COMMITTED
    )


def fail_reads(monkeypatch, part, number):
    """Make the files whose path contains `part` unreadable. Return a list whose emptying ends the fault."""
    read_limited = DirectoryStorage.read_limited
    faults = [number]

    def read(file, *limit):
        path = file.mounted_path()
        if faults and part in str(path):
            raise OSError(number, os.strerror(number), str(path))
        return read_limited(file, *limit)

    monkeypatch.setattr(DirectoryStorage, "read_limited", read)
    return faults


def test_sidecars_are_read_only_for_the_best_checkpoints_and_ckpt_step(tmp_path, add, verified):
    add(tmp_path, range(1, 13))
    (tmp_path / committed_name(1) / KEEP).touch()
    mark_bad(tmp_path / committed_name(3), "injected")
    verified.clear()
    assert (usable(tmp_path, ckpt_step=2), sorted(verified)) == ([2, 9, 10, 11, 12], [2, 10, 11, 12])
    verified.clear()
    reports = {report.save.step: report for report in scanned(tmp_path, lists_all=True).reports}
    assert (len(reports), reports[1].is_kept, reports[3].event, len(verified)) == (12, True, SaveEvent.BAD, VERIFIED)


def test_damaged_checkpoints_give_their_places_to_older_ones(tmp_path, add, verified):
    add(tmp_path, range(1, 13))
    for step in range(7, 13):
        (tmp_path / committed_name(step) / "__0_0.distcp").unlink()
    assert (usable(tmp_path), {4, 5, 6} <= set(verified)) == ([3, 4, 5, 6], True)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_the_branch_after_a_rollback_is_found_below_the_abandoned_steps(tmp_path, add, verified, is_recorded):
    add(tmp_path, range(10, 130, 10))
    if is_recorded:
        record = TrainingRecord(5, str(tmp_path), rollbacks=(Rollback(20, 7, 8),))
        write_training(tmp_path / IN_HOME, record, had_checkpoint=True)
    else:
        add(tmp_path, [21], attempt_id=8)
    verified.clear()
    assert ({10, 20} <= set(usable(tmp_path)), max(verified)) == (True, 21 - is_recorded)


@pytest.mark.parametrize("kind", ["directory", "bucket"])
def test_each_function_keeps_its_candidates_also_under_the_names_of_another(request, tmp_path, add, kind):
    root = tmp_path
    if kind == "bucket":
        root = location_of(f"{request.getfixturevalue('s3').url}/run")
    add(root, [1])
    add(root, [1], round=1, function=1, over=(7, 0))
    add(root, range(10, 15), round=1, function=1)
    add(root, [2], round=2, function=2)
    reports = {(report.function, report.save.step) for report in scanned(root).reports}
    assert reports >= {(0, 1), (1, 14), (2, 2)}
    assert (1, 10) not in reports


def test_in_a_bucket_an_old_checkpoint_costs_one_request_and_may_be_archived(s3, add, monkeypatch):
    monkeypatch.setattr(checkpoints, "RESUME_CANDIDATES", 2)
    monkeypatch.setattr(candidates, "VERIFIED", 1)
    monkeypatch.setattr("perdure.checkpoint_io.storage.commits.marker.scan.REQUESTS", 1)
    root = location_of(f"{s3.url}/run")
    add(root, [1], attempt_id=6)
    add(root, range(2, 6))
    s3.proxy.requests.clear()
    assert usable(root) == [4, 5]
    targets = [request.target for request in s3.proxy.requests]
    assert [sum(committed_name(step) in target for target in targets) for step in (1, 2, 3)] == [2, 1, 1]
    assert {target.split("/")[3] for target in targets if target.endswith(".shard")} == {committed_name(5)}

    s3.proxy.refuse("InvalidObjectState", "GET", "^[^?]*iter_000000[1-4]/")
    assert usable(root) == usable(root, lists_all=True) == usable(root, ckpt_step=1) == [5]
    assert "archived (InvalidObjectState)" in scanned(root).remark
    s3.proxy.refuse("InvalidObjectState", "GET", "^[^?]*iter_0000005/")
    with pytest.raises(UnreadableCheckpoint, match=r"step 5 cannot be read .*archived"):
        scanned(root)


@pytest.mark.parametrize(("number", "is_final"), [(errno.ESTALE, False), (errno.EACCES, True)])
def test_in_a_directory_only_an_unreadable_newest_checkpoint_fails_the_scan(
    tmp_path, add, monkeypatch, number, is_final
):
    add(tmp_path, range(1, 4))
    fail_reads(monkeypatch, committed_name(2), number)
    assert usable(tmp_path) == [1, 3]
    if not is_final:
        with pytest.raises(OSError, match="step 2 cannot be read"):
            scanned(tmp_path, ckpt_step=2)
    fail_reads(monkeypatch, f"{committed_name(3)}/{MANIFEST}", number)
    with pytest.raises(OSError, match="step 3 cannot be read") as raised:
        scanned(tmp_path)
    assert isinstance(raised.value, UnreadableCheckpoint) is is_final


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_a_running_job_finds_an_older_step_below_an_unreadable_one(tmp_path, add, monkeypatch, number):
    add(tmp_path, range(1, 4))
    fail_reads(monkeypatch, committed_name(3), number)
    search = Begin("n0", "", str(tmp_path), None, 20.0, None, True, ckpt_step=1)
    reports = durable_inventory(search, has_begun=True).reports
    assert {(report.save.step, report.event) for report in reports} == {(step, SaveEvent.COMMITTED) for step in (1, 2)}


def test_an_old_checkpoint_whose_deletion_was_interrupted_is_not_committed_again(s3, add, monkeypatch):
    monkeypatch.setattr(candidates, "VERIFIED", 1)
    monkeypatch.setattr("perdure.checkpoint_io.storage.commits.marker.scan.REQUESTS", 1)
    root = location_of(f"{s3.url}/run")
    add(root, [1, 2])
    name = root / committed_name(1)
    (name / MANIFEST).write(DELETED + data_directory(name, SaveId(1, 7, 0)).name.encode())
    assert ([report.save.step for report in scanned(root).reports], name.files()) == ([2], {})


def test_an_outage_does_not_hide_the_newest_uncommitted_checkpoint(tmp_path, add, monkeypatch):
    written_save(tmp_path, SaveId(2, 7, 0))
    fail_reads(monkeypatch, "saving_", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        scanned(tmp_path)
    add(tmp_path, [3])
    assert usable(tmp_path) == [3]


def test_a_local_scan_is_repeated_after_an_error_that_may_pass(tmp_path, monkeypatch):
    local_save_of(tmp_path, "n0", SaveId(1, 7, 0), [0])
    faults = fail_reads(monkeypatch, "iter_", errno.EIO)
    monkeypatch.setattr(inventory, "time", type("Clock", (), {"sleep": lambda seconds: faults.clear()}))
    (report,) = local_inventory(Begin("n0", "", None, str(tmp_path), 20.0, None, False)).reports
    assert report.event is SaveEvent.WRITTEN


@pytest.mark.parametrize(
    ("steps", "number", "changes"),
    [
        ([3], errno.EIO, {}),
        ([2, 3], errno.EIO, {"ckpt_step": 3}),
        ([2, 3], errno.EACCES, {}),
        ([2, 3], errno.ENOMEDIUM, {}),
    ],
    ids=["the only one", "chosen", "denied", "archived"],
)
def test_some_unreadable_checkpoints_are_never_skipped(tmp_path, add, monkeypatch, steps, number, changes):
    add(tmp_path, steps)
    fail_reads(monkeypatch, committed_name(3), number)
    with pytest.raises(OSError, match="step 3 cannot be read"):
        durable_inventory(Begin("n0", "", str(tmp_path), None, 20.0, None, True, **changes), has_waited=True)


@pytest.mark.parametrize("target", ["/proc/self/mem", MANIFEST], ids=["EIO", "ELOOP"])
def test_a_skipped_checkpoint_outlives_a_new_save_of_its_step_and_retention(tmp_path, add, target):
    add(tmp_path, [1, 2, 3])
    manifest = tmp_path / committed_name(3) / MANIFEST
    manifest.unlink()
    manifest.symlink_to(target)
    names = sorted(os.listdir(manifest.parent))
    with pytest.raises(candidates.OnlyOlderReadable):
        scanned(tmp_path)

    result = durable_inventory(Begin("n0", "", str(tmp_path), None, 20.0, None, True), has_waited=True)
    assert {report.save.step for report in result.reports} == {1, 2}
    assert "step 3 still cannot be read" in result.remark

    add(tmp_path, [3], attempt_id=8)
    assert usable(tmp_path) == [1, 2, 3]
    for attempt_id in (7, 8):
        checkpoint_store(tmp_path).delete(SaveId(3, attempt_id, 0), lambda: None)
    assert usable(tmp_path) == [1, 2]
    (kept,) = tmp_path.glob("*_0000003*")
    assert sorted(os.listdir(kept)) == names


def test_an_oversized_manifest_is_refused_and_its_checkpoint_is_not_reported_as_bad(tmp_path, add):
    add(tmp_path, [1])
    os.truncate(tmp_path / committed_name(1) / MANIFEST, MANIFEST_LIMIT + 1)
    with pytest.raises(UnreadableCheckpoint, match="the limit is 1,048,576"):
        scanned(tmp_path)
    add(tmp_path, [2])
    assert [report.save.step for report in scanned(tmp_path, lists_all=True).reports] == [2]


def test_only_checkpoints_from_outside_the_training_are_reported_as_ignored(tmp_path):
    checkpoint = tmp_path / "iter_0000048"
    checkpoint.mkdir()
    (checkpoint / ".metadata").write_bytes(b"a pickle")
    assert "iter_0000048 (not written by perdure)" in scanned(tmp_path).remark
    (checkpoint / "perdure_origin.json").write_text("{}")
    assert scanned(tmp_path).remark is None

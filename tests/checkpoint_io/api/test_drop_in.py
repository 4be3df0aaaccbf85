"""The drop-in replacement for `torch.distributed.checkpoint.async_save`."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed import checkpoint as dcp

from perdure import checkpoint_io
from perdure.checkpoint_io.api import drop_in, store_commit
from perdure.checkpoint_io.api.store_commit import Committer, NotPublished
from perdure.checkpoint_io.format.sidecar import Manifest, seal_manifest
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier

from ..ranks import run_ranks

pytestmark = pytest.mark.slow

DEADLINE_S = 120.0


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    yield
    drop_in.close()


def state_of(value: float) -> dict[str, Any]:
    return {"w": torch.full((1000, 7), value), "nested": {"b": torch.full((3,), value), "step": int(value)}}


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_one_process(tmp_path: Path) -> None:
    futures = []
    for step in range(1, 6):
        state = state_of(step)
        futures.append(checkpoint_io.async_save(state, checkpoint_id=tmp_path / f"step_{step}"))
        state["w"].fill_(-1)
    for future in futures:
        assert set(future.result(DEADLINE_S).state_dict_metadata) == {"w", "nested.b", "nested.step"}
    found = state_of(0)
    dcp.load(found, checkpoint_id=str(tmp_path / "step_3"), no_dist=True)
    assert (found["w"] == 3).all()
    found = state_of(0)
    assert checkpoint_io.load(tmp_path / "step_5", found) is not None
    assert found["nested"]["step"] == 5
    assert sorted(each.name for each in tmp_path.iterdir()) == [f"step_{n}" for n in range(1, 6)]


def test_a_file_in_the_way_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    (tmp_path / "manifest.json").write_text('{"files": ["thesis.tex"]}')
    with pytest.raises(FileExistsError, match=r"manifest\.json is not perdure's"):
        checkpoint_io.async_save(state_of(1), checkpoint_id=tmp_path)
    with pytest.raises(FileExistsError, match="is a file"):
        checkpoint_io.async_save(state_of(1), checkpoint_id=tmp_path / "thesis.tex")


def test_overlapping_saves_to_one_path_keep_the_later_one(tmp_path: Path) -> None:
    latest = tmp_path / "latest"
    latest.mkdir()
    futures = [checkpoint_io.async_save(state_of(step), checkpoint_id=latest) for step in (1, 2, 3)]
    for future in futures:
        future.result(DEADLINE_S)
    found = state_of(0)
    assert checkpoint_io.load(found, checkpoint_id=latest) is None
    assert (found["w"] == 3).all()
    assert [each.name for each in tmp_path.iterdir()] == ["latest"]
    with pytest.raises(FileExistsError, match="overwrite=False"):
        checkpoint_io.save(state_of(4), storage_writer=dcp.FileSystemWriter(latest, overwrite=False))
    checkpoint_io.save(state_of(4), storage_writer=dcp.FileSystemWriter(latest))
    checkpoint_io.load(found, storage_reader=dcp.FileSystemReader(latest))
    assert (found["w"] == 4).all()


def test_old_leftovers_of_a_killed_job_are_deleted(tmp_path: Path) -> None:
    inside = "iter_0000007.saving-5-0"
    for name in ("old.7.saving", "young.7.saving", "mine.7.saving"):
        folder = tmp_path / name / ("notes" if name.startswith("mine") else inside)
        folder.mkdir(parents=True)
        then = folder.stat().st_mtime - (0 if name.startswith("young") else 3 * drop_in.LIMIT_S)
        for path in (folder, folder.parent):
            os.utime(path, (then, then))
    checkpoint_io.save(state_of(1), checkpoint_id=tmp_path / "step_1")
    assert sorted(each.name for each in tmp_path.iterdir()) == ["mine.7.saving", "step_1", "young.7.saving"]


def test_the_future_raises_the_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    future = checkpoint_io.async_save(state_of(1), checkpoint_id=tmp_path / "file" / "step_1")
    with pytest.raises(OSError, match="file"):
        future.result(DEADLINE_S)


def test_a_new_process_group_drops_pending_checkpoints(tmp_path: Path) -> None:
    done = checkpoint_io.async_save(state_of(1), checkpoint_id=tmp_path / "step_1")
    done.result(DEADLINE_S)
    late = checkpoint_io.async_save({"w": torch.ones(3_000_000)}, checkpoint_id=tmp_path / "step_2")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        checkpoint_io.async_save(state_of(3), checkpoint_id=tmp_path / "step_3").result(DEADLINE_S)
        ends = ("None", "not every rank had written the checkpoint", "ended before it was written")
        assert any(end in str(late.exception(DEADLINE_S)) for end in ends)
        assert [each.name for each in threading.enumerate()].count("perdure-commit") == 1
    finally:
        drop_in.close()
        dist.destroy_process_group()
    assert "perdure-commit" not in [each.name for each in threading.enumerate()]


def test_reports_in_different_orders_do_not_deadlock() -> None:
    """An immediate failure is reported before an earlier checkpoint that is still being written."""
    store: Any = dist.HashStore()
    manifest = seal_manifest(Manifest(2, 0, 1, 0, 2, 0, "", "", 0.0))[0]
    ranks = [Committer(rank, 2, lambda: store, lambda order: manifest, DEADLINE_S) for rank in range(2)]
    first, second = SaveId(0, 1, 0), SaveId(1, 1, 0)
    futures = [(rank.expect(first), rank.expect(second)) for rank in ranks]
    try:
        for number, rank in enumerate(ranks):
            written = SaveReport(first, SaveEvent.WRITTEN, Tier.DURABLE, number, "", 2, digest=bytes(16))
            if number == 0:
                rank.on_report(written)
                rank.give_up(second, "no pickle")
            else:
                rank.give_up(second, "no pickle")
                rank.on_report(written)
        for one, other in futures:
            assert one.result(DEADLINE_S / 2) == manifest
            with pytest.raises(NotPublished, match="rank 1: failed: no pickle"):
                other.result(DEADLINE_S / 2)
    finally:
        for rank in ranks:
            rank.close()


def test_the_result_survives_renaming_the_directory(tmp_path: Path) -> None:
    future = checkpoint_io.async_save(state_of(1), checkpoint_id=tmp_path / "new")
    renamed = threading.Event()
    future.add_done_callback(lambda _: ((tmp_path / "new").rename(tmp_path / "step_1"), renamed.set()))
    assert renamed.wait(DEADLINE_S)
    assert set(future.result(DEADLINE_S).state_dict_metadata) == {"w", "nested.b", "nested.step"}


class Loose(dict[str, Any]):
    """A dict whose keys are attributes. Any other attribute is None."""

    __getattr__ = dict.get


class Strict(dict[str, Any]):
    """A dict whose keys are attributes. Any other attribute raises KeyError."""

    __getattr__ = dict.__getitem__


def test_attribute_dicts_and_classes_are_not_stateful_objects(tmp_path: Path) -> None:
    state = {"a": Loose(w=torch.ones(2)), "in": {"b": Strict(lr=0.5), "kind": torch.nn.Linear}}
    checkpoint_io.save(state, checkpoint_id=tmp_path / "a")
    found = {"a": Loose(w=torch.zeros(2)), "in": {"b": Strict(lr=0.0), "kind": None}}
    checkpoint_io.load(found, checkpoint_id=tmp_path / "a", trust=True)
    assert (found["a"].w == 1).all()
    assert found["in"]["b"].lr == 0.5
    assert found["in"]["kind"] is torch.nn.Linear


RANK = """
    import os, sys, torch, torch.distributed as dist
    import perdure.checkpoint_io as checkpoint_io
    from perdure.checkpoint_io.api import drop_in
    dist.init_process_group("gloo")
    for step in (1, 2):
        state = {"w": torch.full((1000, 7), float(step)), "mine": {str(dist.get_rank()): torch.ones(5)}}
        future = checkpoint_io.async_save(state, checkpoint_id=f"{sys.argv[1]}/step_{step}")
        state["w"].fill_(-1)
        future.result(30)
        assert os.path.exists(f"{sys.argv[1]}/step_{step}/.metadata")
    drop_in.close()
    dist.destroy_process_group()
"""


def two(script: str, *arguments: str) -> list[tuple[str, int]]:
    """Run two ranks, and return the stderr and exit code of each."""
    return [(rank.stderr, rank.code) for rank in run_ranks(2, script, *arguments)]


def test_two_ranks(tmp_path: Path) -> None:
    ends = two(RANK, str(tmp_path))
    assert [code for _, code in ends] == [0, 0], ends
    found = checkpoint_io.read_back(tmp_path / "step_2")
    assert (found["w"] == 2).all()
    assert set(found["mine"]) == {"0", "1"}
    assert sorted(each.name for each in tmp_path.iterdir()) == ["step_1", "step_2"]


LEAVES = """
    import os, sys, torch, torch.distributed as dist
    from perdure.checkpoint_io import async_save
    folder, how = sys.argv[1:]
    dist.init_process_group("gloo")
    mine = dist.get_rank()
    for step in (1, 2, 3):
        state = {"w": torch.full((1000, 700), float(step))}
        if how == "one cannot" and mine == 1 and step == 3:
            state["hook"] = lambda: 1
        async_save(state, checkpoint_id=f"{folder}/step_{step}")
    dist.destroy_process_group()
"""


def test_exit_waits_for_pending_checkpoints(tmp_path: Path) -> None:
    ends = two(LEAVES, str(tmp_path), "all well")
    assert [code for _, code in ends] == [0, 0], ends
    assert not any("lost" in said for said, _ in ends), ends
    assert sorted(each.name for each in tmp_path.iterdir()) == ["step_1", "step_2", "step_3"]
    assert (checkpoint_io.read_back(tmp_path / "step_3")["w"] == 3).all()


def test_exit_reports_lost_checkpoints_without_waiting_for_dead_ranks(tmp_path: Path) -> None:
    ends = two(LEAVES, str(tmp_path), "one cannot")
    assert [code for _, code in ends] == [0, 1], ends
    assert f"perdure: {tmp_path / 'step_3'} is lost" in ends[0][0]
    assert "rank 1: failed: UnsavableState: hook, a function" in ends[0][0]
    assert (checkpoint_io.read_back(tmp_path / "step_2")["w"] == 2).all()
    assert not (tmp_path / "step_3").exists()


APART = """
    import os, sys, torch, torch.distributed as dist
    from perdure.checkpoint_io import async_save
    folder = sys.argv[1]
    dist.init_process_group("gloo")
    mine = dist.get_rank()
    def failure(name):
        try:
            async_save({"w": torch.ones(4)}, checkpoint_id=f"{folder}/{name}").result(100)
        except OSError as error:
            return str(error)
    if mine == 1:
        os.mkdir(f"{folder}/full-1")
        open(f"{folder}/full-1/manifest.json", "w").close()
    assert "is not perdure's" in failure(f"full-{mine}"), "which only one of them can see"
    said = failure(f"at-{mine}")
    assert "rank 1 was given" in said and "the same directory" in said, said
    assert failure("same") is None
    dist.destroy_process_group()
"""


def test_ranks_with_different_directories_fail_and_leave_no_files(tmp_path: Path) -> None:
    ends = two(APART, str(tmp_path))
    assert [code for _, code in ends] == [0, 0], ends
    assert sorted(each.name for each in tmp_path.iterdir()) == ["full-1", "same"]


def test_a_large_checkpoint_is_committed_during_interpreter_exit(tmp_path: Path) -> None:
    source = """
        import sys, torch
        from perdure import checkpoint_io
        from perdure.checkpoint_io.storage import directory
        directory.THREADS = 1
        torch.distributed.init_process_group("gloo")
        checkpoint_io.async_save({"w": torch.ones(2)}, checkpoint_id=sys.argv[1])
    """
    ended = run_ranks(2, source, str(tmp_path / "last"))
    assert (tmp_path / "last" / ".metadata").exists(), ended


def test_the_state_can_be_passed_by_either_name(tmp_path):
    checkpoint_io.async_save(state=state_of(1), checkpoint_id=tmp_path / "a").result(DEADLINE_S)
    checkpoint_io.async_save(state_dict=state_of(2), checkpoint_id=tmp_path / "b").result(DEADLINE_S)
    assert [checkpoint_io.read_back(tmp_path / name)["nested"]["step"] for name in "ab"] == [1, 2]
    for arguments in ({}, {"state": state_of(1), "state_dict": state_of(2)}):
        with pytest.raises(TypeError, match="exactly one of state_dict and state"):
            checkpoint_io.async_save(**arguments, checkpoint_id=tmp_path / "c")


def test_a_commit_waits_for_another_rank_as_long_as_its_shard_advances(monkeypatch) -> None:
    store, save, noticed, now, moved_at = dist.HashStore(), SaveId(0, 1, 0), SimpleQueue(), 1.0, 0.0
    monkeypatch.setattr(store_commit, "monotonic", lambda: now)
    monkeypatch.setattr(store_commit, "report_interval_s", lambda *arguments: 0.0)
    first = Committer(0, 2, lambda: store, pytest.fail, 100.0, on_progress=noticed.put)
    slow = Committer(1, 2, lambda: store, pytest.fail, 100.0, moved_at=lambda: moved_at)
    future = first.expect(save)
    slow.expect(save)
    try:
        first.on_report(SaveReport(save, SaveEvent.WRITTEN, Tier.DURABLE, 0, "", 2, digest=bytes(16)))
        for _ in range(5):
            now = moved_at = now + 40
            assert noticed.get(timeout=DEADLINE_S) == save
        assert not future.done()
        now += 100
        assert "rank 1 to write its shard" in str(future.exception(DEADLINE_S))
    finally:
        now += 100
        store.set("perdure/save/0-1-0/heard/1", "")
        first.close()
        slow.close()

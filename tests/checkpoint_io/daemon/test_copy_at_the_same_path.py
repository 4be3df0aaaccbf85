"""A copy of `save` that has its original's path, as in containers, and a directory whose inode has changed."""

import json
import shutil
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory import training_file
from perdure.checkpoint_io.directory.training_file import IN_HOME
from perdure.protocol.host.mounts import Mount
from perdure.protocol.training import training_id_of

from ...mentions import Mentions
from .attempts import Attempt
from .attempts import in_own_directory as in_own_directory


def mounted_as(kind):
    return lambda path: Mount(Path("/"), kind, frozenset())


@pytest.fixture(autouse=True)
def on_lustre(monkeypatch):
    monkeypatch.setattr(training_file, "mount_of", mounted_as("lustre"))


def swap(first, second):
    Path(first).rename("between")
    Path(second).rename(first)
    Path("between").rename(second)


def change_inode():
    shutil.copytree("a", "other")
    swap("a", "other")


@pytest.mark.parametrize("is_requeued", [False, True])
def test_the_copy_resumes_from_save_and_leaves_the_original_its_local_checkpoints(is_requeued):
    original = Attempt("a").train(10)
    shutil.copytree("a", "other")
    (Attempt("a") if is_requeued else original).train(15)
    swap("a", "other")
    for step in (10, 11):
        copy = Attempt("a")
        assert copy.step == step
        assert copy.logged("training")[-1] == Mentions("inode", "ckpt_step = 15")
        copy.train(step + 1)
    swap("a", "other")
    assert Attempt("a").step == 15


def test_the_copy_may_reach_the_originals_nodes_only_in_a_later_job():
    original = Attempt("a").train(10, 15)
    change_inode()
    Path("local").rename("originals-node")
    elsewhere = Attempt("a")
    assert (elsewhere.step, elsewhere.logged("training")) == (10, [])
    assert training_id_of(elsewhere.state.attempt_id) == training_id_of(original.state.attempt_id)
    swap("local", "originals-node")
    assert [Attempt("a").step for _ in range(2)] == [10, 10]
    swap("a", "other")
    assert Attempt("a").step == 15


def test_ckpt_step_recovers_the_work_after_an_inode_has_changed_by_itself():
    Attempt("a").train(10, 15)
    change_inode()
    assert Attempt("a").step == 10
    assert Attempt("a", ckpt_step=15).train(16).step == 15
    again = Attempt("a", ckpt_step=15)
    assert (again.step, again.logged("training")) == (16, [])


def test_another_inode_does_not_repeat_a_rollback():
    Attempt("a").train(10, 20)
    Attempt("a", ckpt_step=10).train(30)
    change_inode()
    assert Attempt("a", ckpt_step=10).step == 30


def test_a_directory_without_a_checkpoint_resumes_from_the_local_tier():
    Attempt("a").train(5)
    change_inode()
    assert Attempt("a").step == 5


def test_a_file_system_that_invents_its_inodes_resumes_from_the_local_tier(monkeypatch):
    monkeypatch.setattr(training_file, "mount_of", mounted_as("fuse.gcsfuse"))
    Attempt("a").train(10, 15)
    change_inode()
    assert Attempt("a").step == 15


def test_a_record_of_an_earlier_release_resumes_from_the_local_tier():
    Attempt("a").train(10, 15)
    content = json.loads(Path("a", IN_HOME).read_text())
    del content["inode"]
    Path("a", IN_HOME).write_text(json.dumps(content))
    change_inode()
    assert Attempt("a").step == 15

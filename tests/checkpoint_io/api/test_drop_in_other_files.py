"""The drop-in `save` replaces a checkpoint's own files, and leaves all else in its directory."""

import errno
import os
import shutil
import sys
from pathlib import Path

import pytest
import torch
from torch.distributed import checkpoint as dcp

from perdure import checkpoint_io
from perdure.checkpoint_io.api import drop_in
from perdure.cli.checkpoints.verifying import committed_problems

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

USERS = {
    "args.yaml": "lr: 1",
    "metadata.json": '{"step": 3}',
    "__0_0.distcp.sha256": "abc",
    "samples/1.txt": "once upon",
    "../run.replaced/old.txt": "beside it",
}


@pytest.fixture(autouse=True)
def _closed():
    yield
    drop_in.close()


def state_of(value):
    return {"w": torch.full((5,), float(value)), "step": value}


def add_users_files(directory):
    for name, text in USERS.items():
        path = Path(os.path.normpath(directory / name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def users_files(directory):
    return {name: (directory / name).read_text() for name in USERS}


def loaded(directory, load=checkpoint_io.load, **options):
    state = state_of(0)
    load(state, checkpoint_id=directory, **options)
    assert state["w"].tolist() == [state["step"]] * 5
    return state["step"]


def test_a_directory_may_have_other_files_before_the_first_save(tmp_path):
    run = tmp_path / "run"
    add_users_files(run)
    with open(run / "train.log", "w") as log:
        saves = [(1, run), (2, run / "best"), (3, run)]
        futures = [checkpoint_io.async_save(state_of(value), checkpoint_id=path) for value, path in saves]
        for future in futures:
            future.result(120)
        log.write("done")
    assert (loaded(run), loaded(run / "best"), loaded(run, dcp.load)) == (3, 2, 3)
    assert users_files(run) == USERS
    assert (run / "train.log").read_text() == "done"
    assert list(committed_problems(run, lambda nbytes: None)) == []


@pytest.mark.parametrize("first_save", [checkpoint_io.save, dcp.save])
def test_a_kill_at_any_point_leaves_the_other_files_and_a_whole_checkpoint(tmp_path, monkeypatch, first_save):
    """A copy of the tree before each change of a name is what a kill at that point would leave."""
    home = tmp_path / "home"
    first_save(state_of(1), checkpoint_id=home / "run")
    (home / "run" / "__7_0.distcp").touch()  # of a larger world
    add_users_files(home / "run")
    drop_in.close()
    remains = []

    def after_copy(change):
        def changed(*args, **kwargs):
            if sys._getframe(1).f_globals["__name__"].startswith("perdure."):
                remains.append(shutil.copytree(home, tmp_path / str(len(remains)), symlinks=True))
            return change(*args, **kwargs)

        return changed

    with monkeypatch.context() as patches:
        for name in ("rename", "link", "symlink", "unlink", "rmdir"):
            patches.setattr(os, name, after_copy(getattr(os, name)))
        checkpoint_io.save(state_of(2), checkpoint_id=home / "run")

    steps = []
    for run in (each / "run" for each in remains):
        assert users_files(run) == USERS
        steps.append(loaded(run, trust=True))
        assert loaded(run, dcp.load) == steps[-1]
        checkpoint_io.save(state_of(3), checkpoint_id=run)
        assert (loaded(run), users_files(run)) == (3, USERS)
        assert sorted(os.listdir(run)) == sorted(os.listdir(home / "run"))
        assert not any(path.is_symlink() for path in run.iterdir())
    assert (steps[0], steps[-1], steps) == (1, 2, sorted(steps))
    assert not (home / "run" / "__7_0.distcp").exists()


def test_a_new_process_does_not_take_a_killed_ones_checkpoint_for_its_own(tmp_path):
    checkpoint_io.save(state_of(1), checkpoint_id=tmp_path / "run.0.saving" / "iter_0000000")
    drop_in.close()
    checkpoint_io.save(state_of(2), checkpoint_id=tmp_path / "run")
    assert loaded(tmp_path / "run") == 2


def test_a_file_system_without_links_keeps_the_other_files_too(tmp_path, monkeypatch):
    def refuse(*args, **kwargs):
        raise OSError(errno.EOPNOTSUPP, "no links")

    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(os, "symlink", refuse)
    add_users_files(tmp_path / "run")
    for value in (1, 2):
        checkpoint_io.save(state_of(value), checkpoint_id=tmp_path / "run")
    assert (loaded(tmp_path / "run"), users_files(tmp_path / "run")) == (2, USERS)
    assert sorted(os.listdir(tmp_path)) == ["run", "run.replaced"]


def test_links_are_followed_as_by_torch(tmp_path):
    (tmp_path / "disk" / "code").mkdir(parents=True)
    (tmp_path / "code").symlink_to("disk/code")
    given = f"{tmp_path}/code/../run"
    checkpoint_io.save(state_of(1), checkpoint_id=tmp_path / "run")  # where 0.10.0 has saved `given`
    assert loaded(given) == 1
    checkpoint_io.save(state_of(2), checkpoint_id=given)
    assert (loaded(given), loaded(given, dcp.load), loaded(tmp_path / "run")) == (2, 2, 1)

    (tmp_path / "latest").symlink_to("disk/run")
    checkpoint_io.save(state_of(3), checkpoint_id=tmp_path / "latest")
    assert (tmp_path / "latest").is_symlink()
    assert loaded(tmp_path / "disk" / "run") == 3

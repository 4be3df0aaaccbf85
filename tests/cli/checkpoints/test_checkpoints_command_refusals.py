"""The commands refuse URLs, and do not change a directory that a running job owns."""

import os
from contextlib import contextmanager

import pytest

from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.cli.main import main
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.process_id import this_process

from ..checkpoint_directories import call


@contextmanager
def owned(directory):
    claim = DirectoryClaim(directory, JobIdentity("abc", "llama", "/runs/llama"), this_process())
    claim.hold()
    try:
        yield
    finally:
        claim.release()


def test_prune_needs_force_while_a_job_owns_the_directory(save, capsys):
    prune = ("prune", "--save", save, "--keep", 1)
    with owned(save):
        assert call(capsys, *prune)[0] == 0
        code, _, err = call(capsys, *prune, "--yes")
        assert (code, (save / "iter_0000010").exists()) == (96, True)
        assert "job llama" in err
        assert call(capsys, *prune, "--yes", "--force")[0] == 0
    assert not (save / "iter_0000010").exists()


def test_prune_respects_the_owner_of_a_local_directory(local, capsys):
    with owned(local / "n1"):
        assert call(capsys, "prune", "--local", local, "--keep", 1, "--yes")[0] == 96
    assert list(local.glob("n0/iter_0000025*"))


def test_an_owned_directory_can_be_read_but_not_copied_into(save, tmp_path, capsys):
    listed = call(capsys, "list", "--save", save)[1]
    with owned(save):
        assert len(call(capsys, "list", "--save", save)[1].splitlines()) == len(listed.splitlines())
        assert call(capsys, "copy", "--save", save, "--step", 10, tmp_path / "copy")[0] == 0
    assert os.listdir(tmp_path / "copy") == ["iter_0000010"]
    with owned(tmp_path / "copy"):
        assert call(capsys, "copy", "--save", save, "--step", 20, tmp_path / "copy")[0] == 96
    assert os.listdir(tmp_path / "copy") == ["iter_0000010"]


@pytest.mark.parametrize(
    "line",
    [
        "checkpoints list --save hdfs://host/run",
        "checkpoints verify --local gs://bucket/run",
        "checkpoints copy --save {save} --step 10 hdfs://host/archive",
        "checkpoints export --save {save} hf://user/model",
        "run --save https://host/run -- true",
        "run --monitor-process-logdir file:///logs -- true",
        "run --run-dir s3://bucket/run -- true",
        "controller --run-dir s3://bucket/run",
        "doctor --run-dir s3://bucket/run",
        "stop --run-dir s3://bucket/run",
    ],
)
def test_a_url_is_refused(line, save, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(line.format(save=save).split()) == 78
    assert "not URLs" in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["save"]

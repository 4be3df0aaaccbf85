"""The private directories of this user's trainings, as other jobs and `perdure checkpoints` find them."""

import json
import os

import pytest

from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.checkpoint_io.directory.eviction import evict_leftover
from perdure.checkpoint_io.directory.private_listing import find_leftovers
from perdure.checkpoint_io.directory.training_file import IN_HOME, name_on_node, write_training
from perdure.checkpoint_io.format.names import ORIGIN_FILE
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.private_tier import secure
from perdure.protocol.host.process_id import this_process
from perdure.protocol.training import TrainingRecord

from ...cli.checkpoint_directories import call, objects, published, save_of
from ...mentions import Mentions
from ..sample_checkpoints import local_save_of
from .test_private_removal import directory as directory


def leave_checkpoint(directory, save):
    secure(directory / "n0")
    local_save_of(directory, "n0", save_of(8), (0, 1))
    record = TrainingRecord(5, str(save), (save_of(8).attempt_id,))
    write_training(directory / "n0" / name_on_node(5), record, had_checkpoint=True)
    write_training(save / IN_HOME, record, had_checkpoint=False)


def found(directory):
    return [leftover for leftover in find_leftovers() if leftover.directory == str(directory)]


def claim_on(directory):
    claim = DirectoryClaim(directory / "n0", JobIdentity("token", "job", "/run"), this_process())
    claim.hold()
    return claim


def test_a_directory_with_checkpoints_is_a_leftover_unless_a_job_claims_it(directory, tmp_path):
    secure(directory / "n0")
    assert found(directory) == []
    leave_checkpoint(directory, tmp_path)
    claim = claim_on(directory)
    assert found(directory) == []
    claim.release()
    (leftover,) = found(directory)
    assert leftover.home == str(tmp_path)
    assert leftover.nbytes == sum(path.stat().st_size for path in directory.glob("n0/iter_*/*"))


def test_a_claim_whose_processes_cannot_be_seen_counts_until_it_expires(directory, tmp_path):
    leave_checkpoint(directory, tmp_path)
    claim = directory / "n0" / ".perdure-owner-token-agent"
    claim.write_text(json.dumps({"version": 2}))
    assert found(directory) == []
    os.utime(claim, (0, 0))
    assert len(found(directory)) == 1


@pytest.mark.parametrize(("stored_step", "is_deleted"), [(7, False), (8, True), (9, True)])
def test_a_leftover_is_deleted_if_its_save_is_as_new(directory, tmp_path, stored_step, is_deleted):
    published(tmp_path, stored_step)
    leave_checkpoint(directory, tmp_path)
    claim = claim_on(directory)
    assert not evict_leftover(directory)
    claim.release()
    assert evict_leftover(directory) is is_deleted
    assert bool(found(directory)) is not is_deleted


@pytest.mark.parametrize(
    "spoil",
    [
        lambda save: save.rename(save.with_name("unmounted")),
        lambda save: (save / IN_HOME).write_text("unreadable"),
        lambda save: write_training(save / IN_HOME, TrainingRecord(6, str(save), (1 << 40,)), had_checkpoint=True),
        lambda save: (save / "iter_0000008/__1_0.distcp").unlink(),
        lambda save: (save / "iter_0000008/BAD").write_text("quarantined"),
        lambda save: (save / "iter_0000008" / ORIGIN_FILE).write_text('{"lacks": ["optim"]}'),
    ],
    ids=["gone", "unreadable", "other training", "incomplete", "bad", "only weights"],
)
def test_a_leftover_stays_if_its_save_cannot_replace_it(directory, tmp_path, spoil):
    published(tmp_path / "save", 8)
    leave_checkpoint(directory, tmp_path / "save")
    spoil(tmp_path / "save")
    assert not evict_leftover(directory)
    assert found(directory)


def test_the_command_lists_the_implied_tier_and_selects_nothing_in_it(directory, tmp_path, capsys):
    published(tmp_path, 5)
    leave_checkpoint(directory, tmp_path)
    (checkpoint,) = directory.glob("n0/iter_*")
    (tmp_path / "link").symlink_to(tmp_path)
    for save in (tmp_path, tmp_path / "link"):
        last = call(capsys, "--save", save)[1].splitlines()[-1].split()
        assert (last[:2], last[-1]) == (["8", "local"], str(checkpoint))
    (line,) = objects(capsys, "--save", tmp_path)
    assert (line["step"], [each["step"] for each in line["implied"]]) == (5, [8])
    assert [line["step"] for line in objects(capsys, "--save", tmp_path, "--local", directory)] == [5, 8]

    assert call(capsys, "verify", "--save", tmp_path, "--step", 8) == (1, "", Mentions(f"--local {directory}"))
    assert "iter_0000008" not in call(capsys, "verify", "--save", tmp_path)[1]
    assert call(capsys, "prune", "--save", tmp_path, "--step", 8, "--yes")[0] == 1
    assert "exporting step 5" in call(capsys, "export", "--save", tmp_path, tmp_path / "model")[1]
    assert checkpoint.exists()

"""`perdure rollback --save` and `perdure checkpoints prune --abandoned`, for both writers."""

import errno
import os
import shutil
import time
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure import checkpoint_io
from perdure.checkpoint_io.directory import abandonment
from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.checkpoint_io.directory.training_file import record_in
from perdure.checkpoint_io.format.marks import ABANDONED, KEEP
from perdure.checkpoint_io.format.names import DCP_METADATA, SUPERSEDED, committed_name, data_name, earlier_name
from perdure.checkpoint_io.storage.commits.tracker import point_trackers, read_tracker
from perdure.cli.checkpoints import rolling_back
from perdure.cli.main import main
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.integrations.megatron.checkpoints.native_format import store_origin
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.process_id import this_process

from ...checkpoint_io.daemon.attempts import STORED, Attempt, in_own_directory  # noqa: F401
from ...checkpoint_io.sample_checkpoints import flip_bit
from ...mentions import Mentions
from ..checkpoint_directories import call, objects
from .test_keeping import saves  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SAVE = Path("save")


def roll_back(capsys, *words, save=SAVE):
    capsys.readouterr()
    code = main(["rollback", *map(str, words), "--save", str(save)])
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def by_perdure(*steps):
    Attempt("save").train(*steps).exit_with(0)


def by_megatron(*steps, root=SAVE, **origin):
    for step in steps:
        checkpoint = root / committed_name(step)
        dcp.save({"weight": torch.full((4096,), step)}, checkpoint_id=checkpoint, no_dist=True)
        torch.save({"step": step}, checkpoint / "train_state.pt")
        store_origin(ResumeCandidate(step, Origin(last_step=100, created=time.time(), **origin), str(root)))
        point_trackers(root, step)


both_writers = pytest.mark.parametrize("train", [by_perdure, by_megatron])


def marked(mark):
    return sorted(int(path.parent.name[5:]) for path in SAVE.glob(f"iter_*/{mark}"))


def contents():
    return {path: path.read_bytes() for path in SAVE.rglob("*") if path.is_file()}


@both_writers
def test_the_directory_shows_the_rollback_when_the_command_returns(capsys, train):
    train(10, 20, 30)
    code, said = roll_back(capsys, 10)
    assert (code, said, said) == (0, Mentions("resumes from step 10"), Mentions("30 (kept), 20", "prune --abandoned"))
    assert (read_tracker(SAVE), marked(ABANDONED), marked(KEEP)) == (10, [20, 30], [30])
    assert [line["abandoned"] for line in objects(capsys, SAVE)] == [False, True, True]
    assert abandonment.abandonment_notice(SAVE / committed_name(20)) == Mentions("abandoned", "iter_0000020")
    assert abandonment.abandonment_notice(SAVE / committed_name(10)) is None
    assert roll_back(capsys, 30)[0] == 0
    assert (read_tracker(SAVE), marked(ABANDONED)) == (30, [])


def test_a_return_brings_back_exactly_the_ancestors_of_its_checkpoint(capsys):
    by_megatron(10, 20, 30, 40)
    roll_back(capsys, 30)
    roll_back(capsys, 10)
    by_megatron(15, 25)
    roll_back(capsys, 15)
    by_megatron(18)
    roll_back(capsys, 40)
    assert marked(ABANDONED) == [15, 18, 25]
    roll_back(capsys, 25)
    assert marked(ABANDONED) == [18, 20, 30, 40]


@pytest.mark.parametrize(("writer", "step", "abandoned"), [("perdure", 30, [20]), ("megatron", 30, [15])])
def test_a_stored_directory_returns_to_its_first_branch(capsys, writer, step, abandoned):
    """Each sample has saved the steps 10, 20 and 30, has gone back to step 10, and has saved further steps."""
    shutil.unpack_archive(STORED / "rolled-back-1.tar.xz", ".", filter="data")
    Path(writer).rename(SAVE)
    assert [line["step"] for line in objects(capsys, SAVE) if line["abandoned"]] == [20, 30]
    assert roll_back(capsys, step)[0] == 0
    assert read_tracker(SAVE) == step
    assert [line["step"] for line in objects(capsys, SAVE) if line["abandoned"]] == abandoned


def test_a_bucket_is_rolled_back_and_pruned(capsys, saves):  # noqa: F811
    saves.commit(10, 20, 30)
    assert roll_back(capsys, 10, save=saves.root) == (0, Mentions("30 (kept), 20"))
    assert read_tracker(saves.root) == 10
    assert call(capsys, "prune", "--abandoned", "--yes", "--save", saves.root)[0] == 0
    assert (saves.usable(), read_tracker(saves.root)) == ([10], 10)


def test_later_jobs_follow_it_on_both_tiers(capsys):
    by_perdure(10, 20, 30, 35)
    roll_back(capsys, 10)
    job = Attempt("save")
    assert job.step == 10
    job.train(20, 25).exit_with(0)
    assert (Attempt("save").step, read_tracker(SAVE), marked(ABANDONED)) == (25, 20, [30])
    assert [path.name for path in SAVE.glob("iter_*") if not path.name[5:].isdigit()] == []


def test_a_copy_follows_its_own_rollback(capsys):
    by_perdure(10, 20)
    shutil.copytree(SAVE, "copy")
    roll_back(capsys, 10, save="copy")
    assert (Attempt("copy").step, Attempt("save").step) == (10, 20)


def test_a_ckpt_step_that_has_been_carried_out_does_not_undo_it(capsys):
    by_perdure(10, 20, 30)
    Attempt("save", ckpt_step=20).train(30, 40).exit_with(0)
    roll_back(capsys, 10)
    assert Attempt("save", ckpt_step=20).step == 10


@both_writers
def test_the_next_job_completes_what_a_killed_command_has_recorded(capsys, monkeypatch, train):
    train(10, 20)
    with monkeypatch.context() as patch:
        patch.setattr(rolling_back, "mark_by_step", lambda *_: shutil.copytree(SAVE, "killed"))
        patch.setattr(
            rolling_back, "mark_by_record", lambda *_: Path("killed").exists() or shutil.copytree(SAVE, "killed")
        )
        roll_back(capsys, 10)
    shutil.rmtree(SAVE)
    Path("killed").rename(SAVE)
    assert (read_tracker(SAVE), marked(ABANDONED)) == (20, [])
    Attempt("save")
    assert (read_tracker(SAVE), marked(ABANDONED), record_in(SAVE).unmarked_until) == (10, [20], None)


@both_writers
def test_an_error_after_the_record_abandons_nothing(capsys, monkeypatch, train):
    def refuse(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    train(10, 20)
    before = contents()
    for name in ("point_trackers", "update_tracker"):
        monkeypatch.setattr(abandonment, name, refuse)
    assert roll_back(capsys, 10) == (1, Mentions("Input/output error", "nothing is abandoned"))
    assert contents() == before


def damage():
    path = SAVE / committed_name(10) / data_name(0, 0)
    flip_bit(path, 4 * path.stat().st_size)


@pytest.mark.parametrize(
    ("prepare", "words", "reason"),
    [
        (lambda: by_perdure(10, 20), [15], "complete steps: 10, 20"),
        (lambda: (by_perdure(10, 20), damage()), [10], "is damaged"),
        (lambda: (by_megatron(10, 20), damage()), [10], "is damaged"),
        (lambda: by_perdure(10, 20), [10, "--skip", "11-12"], "only for a Megatron training"),
        (lambda: by_megatron(10, 20), [10, "--skip", "10-12"], "does not lie after step 10"),
        (lambda: by_megatron(10, 20), [10, "--skip", "11-100"], "before the last step, 100"),
        (lambda: by_megatron(10, 20, lacks=("optim",)), [10], "without optim"),
        (lambda: (by_megatron(10), by_megatron(20, options={"finetune": True})), [10], "other load options"),
    ],
)
def test_a_refusal_changes_nothing(capsys, prepare, words, reason):
    prepare()
    before = contents()
    assert roll_back(capsys, *words) == (1, Mentions(reason))
    assert contents() == before


def test_a_directory_that_a_job_owns_is_refused(capsys):
    by_perdure(10, 20)
    claim = DirectoryClaim(SAVE, JobIdentity("token", "llama", "run"), this_process())
    claim.hold()
    try:
        assert roll_back(capsys, 10) == (96, Mentions("job llama", "nothing has changed"))
    finally:
        claim.release()
    assert (read_tracker(SAVE), marked(ABANDONED)) == (20, [])


def test_the_ranges_are_recorded_and_a_later_skip_replaces_those_after_its_step(capsys):
    by_megatron(10, 20, 30)
    assert roll_back(capsys, 10, "--skip", "11-12", "--skip", "25-26")[1] == Mentions("skips steps 11-12, 25-26")
    assert roll_back(capsys, 10)[1] == Mentions("skips steps 11-12, 25-26")
    roll_back(capsys, 10, "--skip", "14")
    assert list(map(str, Attempt("save").order("n0").skip_ranges)) == ["14"]


def test_a_return_brings_back_the_ranges_of_its_branch(capsys):
    by_megatron(10, 20, 30)
    roll_back(capsys, 20, "--skip", "41-45")
    by_megatron(35)
    assert roll_back(capsys, 10, "--skip", "11-15")[1] == Mentions("skips steps 11-15", "steps 41-45 no longer")
    assert roll_back(capsys, 35)[1] == Mentions("valid again", "skips steps 41-45")
    assert (list(map(str, record_in(SAVE).skip_ranges)), marked(KEEP)) == (["41-45"], [30, 35])


def test_megatrons_other_checkpoints_in_save_are_abandoned_too(capsys):
    by_megatron(10)
    by_megatron(15, root=SAVE / "non_persistent")
    roll_back(capsys, 10)
    assert read_tracker(SAVE / "non_persistent") is None


@both_writers
def test_prune_deletes_the_abandoned_checkpoints_only_on_request(capsys, train):
    train(10, 20, 30)
    roll_back(capsys, 10)
    for name in ("abandoned_0000040_1", "replaced_0000040"):
        (SAVE / SUPERSEDED / name).mkdir(parents=True)
    assert call(capsys, "prune", "--abandoned", SAVE)[1] == Mentions("would delete", "abandoned_0000040_1")
    assert marked(ABANDONED) == [20, 30]
    assert call(capsys, "prune", "--abandoned", "--yes", SAVE)[0] == 0
    assert sorted(path.name for path in SAVE.glob("*_00*")) == ["iter_0000010"]
    assert (os.listdir(SAVE / SUPERSEDED), read_tracker(SAVE)) == (["replaced_0000040"], 10)


def test_prune_leaves_a_training_that_has_no_other_checkpoint(capsys):
    by_megatron(10, 20)
    roll_back(capsys, 10)
    shutil.rmtree(SAVE / committed_name(10))
    assert call(capsys, "prune", "--abandoned", "--yes", SAVE) == (1, "", Mentions("only abandoned"))


def test_prune_leaves_the_branch_to_which_megatrons_ckpt_step_has_returned(capsys):
    by_megatron(10, 20, 30, 40)
    roll_back(capsys, 10)
    by_megatron(35, first_step=30)
    assert call(capsys, "prune", "--abandoned", "--yes", SAVE)[1] == Mentions("leaving iter_0000020")
    assert marked(DCP_METADATA) == [10, 20, 30, 35]


def test_prune_leaves_what_a_return_of_release_0_11_has_not_unmarked(capsys):
    by_megatron(10, 20, 30, 40)
    for step in (20, 40):
        (SAVE / committed_name(step) / ABANDONED).write_text("10\n")
    point_trackers(SAVE, 30)
    assert call(capsys, "prune", "--abandoned", "--yes", SAVE)[1] == Mentions("leaving iter_0000020")
    assert marked(DCP_METADATA) == [10, 20, 30]


def test_prune_in_a_copy_leaves_the_local_checkpoints_of_the_original(capsys):
    by_perdure(10, 20, 25)
    shutil.copytree(SAVE, "copy")
    roll_back(capsys, 10, save="copy")
    assert call(capsys, "prune", "--abandoned", "--yes", "--save", "copy", "--local", "local")[0] == 0
    assert Attempt("save").step == 25


def test_the_kept_checkpoint_is_the_one_that_megatron_would_load(capsys):
    by_megatron(10, 50, 20)
    roll_back(capsys, 10)
    assert marked(KEEP) == [20]


@both_writers
def test_a_mark_holds_in_a_copy_whose_files_have_other_times(capsys, train):
    train(10, 20)
    roll_back(capsys, 10)
    os.utime(SAVE / committed_name(20) / DCP_METADATA, (time.time() + 60,) * 2)
    call(capsys, "prune", "--abandoned", "--yes", SAVE)
    assert marked(DCP_METADATA) == [10]


def test_the_next_attempt_does_not_inherit_the_highest_step(capsys):
    past = AttemptCarryover(step=30)
    by_perdure(10, 20, 30)
    roll_back(capsys, 10)
    assert [Attempt("save", past=past).state.past.step for _ in range(2)] == [-1, 30]


@both_writers
@pytest.mark.parametrize("later_s", [60, -60])
def test_a_step_that_plain_megatron_has_saved_again_is_not_abandoned(capsys, train, later_s):
    """A copy of the directory may give the mark the later time."""
    train(10, 20, 30)
    roll_back(capsys, 10)
    for step in (20, 30):
        checkpoint = SAVE / committed_name(step)
        dcp.save({"weight": torch.ones(4)}, checkpoint_id=checkpoint, no_dist=True)
        os.utime(checkpoint / DCP_METADATA, (time.time() + later_s,) * 2)
    point_trackers(SAVE, 30)
    Attempt("save")
    assert call(capsys, "prune", "--abandoned", "--yes", SAVE)[1] == Mentions("nothing to delete")
    assert read_tracker(SAVE) == 30


def test_an_old_checkpoint_that_cannot_be_read_does_not_keep_the_tracker_from_following(capsys):
    by_perdure(10, 20, 30)
    shutil.rmtree(SAVE / committed_name(10))
    (SAVE / committed_name(10)).symlink_to(committed_name(10))  # root can read any directory, but not a loop
    assert (roll_back(capsys, 20)[0], read_tracker(SAVE)) == (0, 20)


def test_a_load_and_an_export_say_that_the_step_is_abandoned(capsys):
    by_megatron(10, 20)
    roll_back(capsys, 10)
    with pytest.warns(RuntimeWarning, match="a rollback has abandoned"):
        checkpoint_io.read_back(SAVE, step=20, trust=True)
    assert checkpoint_io.read_back(SAVE, trust=True)["weight"][0] == 10
    said = call(capsys, "export", "--save", SAVE, "--step", 20, "--trust", "--entry", ".", "model")[1]
    assert said == Mentions("step 20", "a rollback has abandoned")


def test_the_names_of_earlier_releases_are_read_and_a_job_renames_them(capsys):
    by_perdure(10, 20, 30)
    roll_back(capsys, 10)
    Attempt("save").train(20, 30).exit_with(0)
    capsys.readouterr()
    replaced = sorted([*SAVE.glob("bad_*"), *SAVE.glob("kept_*")])
    for path in replaced:
        path.rename(SAVE / earlier_name(path.name))
    assert sorted(path.name[:17] for path in SAVE.glob("iter_*.*")) == ["iter_0000020.bad-", "iter_0000030.kept"]
    assert [line["step"] for line in objects(capsys, SAVE) if line["abandoned"]] == [20, 30]
    assert call(capsys, "verify", SAVE)[0] == 0
    assert Attempt("save").step == 30
    assert ([*SAVE.glob("iter_*.*")], all(path.is_dir() for path in replaced)) == ([], True)

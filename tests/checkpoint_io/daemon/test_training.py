"""Series of jobs on one node: the real core, the daemon's scans and records, and real files, without processes."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.directory.catalog import newest_usable
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.training_file import IN_HOME, TrainingFile, read_training, write_training
from perdure.checkpoint_io.format.names import TRACKER, local_save
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.cli.checkpoints.exporting import newest_row
from perdure.cli.checkpoints.listing import read_rows
from perdure.cli.checkpoints.pruning import outdated
from perdure.controller.core.saves.trust import quarantine
from perdure.controller.core.state.events import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.arguments import arguments_of, digest_of
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.skips import Experiment, SkipRange
from perdure.protocol.training import Rollback, TrainingRecord

from ...controller.core.saves.states import fault_of
from ..sample_checkpoints import local_save_of, written_save
from .attempts import STORED, Attempt
from .attempts import in_own_directory as in_own_directory

NODE = Path("local/host0")


def local_steps():
    return sorted(local_save(path.name).step for path in NODE.glob("iter_*"))


@pytest.mark.parametrize(("first", "second"), [("a", "b"), ("a", None), (None, "b")])
def test_trainings_on_one_node_resume_only_their_own_checkpoints(first, second):
    Attempt(first).train(5).exit_with(0)
    other = Attempt(second)
    assert other.step == 0
    other.report_inventory("n0")  # as after a failover
    other.restart("n0/1")
    assert other.step == 0
    other.train(1, 2, 3)
    assert (Attempt(first).step, Attempt(second).step) == (5, 3)


def move_across_file_systems(old, new):
    shutil.copytree(old, new)
    shutil.rmtree(old)


@pytest.mark.parametrize("move", [shutil.move, move_across_file_systems, lambda old, new: Path(new).symlink_to(old)])
def test_a_moved_directory_keeps_its_local_checkpoints_and_its_rollback(move):
    Attempt("a").train(10, 20, 30)
    Attempt("a", ckpt_step=10).train(15).exit_with(0)
    move("a", "b")
    Attempt("other")
    assert Attempt("b", ckpt_step=10).step == 15


def test_a_copy_is_a_training_of_its_own():
    Attempt("a").train(10, 15)
    shutil.copytree("a", "b")
    assert Attempt("b").train(16, 17, 18).step == 10
    assert (Attempt("a").step, Attempt("b").step) == (15, 18)


def test_a_copy_skips_the_same_ranges():
    ranges = (SkipRange(11, 50),)
    Attempt("a").train(10)
    record = read_training(Path("a", IN_HOME)).training
    write_training(Path("a", IN_HOME), replace(record, skip_ranges=ranges), had_checkpoint=True)
    shutil.copytree("a", "b")
    assert Attempt("b").order("n0").skip_ranges == ranges


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_restored_backup_gets_none_of_the_later_work(name):
    Attempt("a").train(10)
    shutil.copytree("a", "backup")
    Attempt("a").train(20, 25)
    shutil.rmtree("a")
    shutil.move("backup", name)
    assert [Attempt(name).step for _ in range(2)] == [10, 10]


def empty(home):
    shutil.rmtree(Path(home, "iter_0000010"))
    Path(home, TRACKER).unlink()


def refill(home):
    empty(home)
    commit(Path(home), written_save(Path(home), SaveId(7, 1, 0)), created=0.0)


@pytest.mark.parametrize(("change", "step"), [(shutil.rmtree, 0), (empty, 0), (refill, 7)])
def test_deleting_the_durable_checkpoints_starts_a_new_training(change, step):
    Attempt("a").train(10, 15).exit_with(0)
    change("a")
    assert [Attempt("a").step for _ in range(2)] == [step, step]
    assert local_steps() == [10, 15], "the directory may have been moved instead"


@pytest.mark.parametrize(("code", "is_damaged", "left"), [(0, False, [15]), (75, False, [10, 15]), (0, True, [10, 15])])
def test_eviction_needs_an_ended_training_and_a_durable_copy(code, is_damaged, left):
    Attempt("a").train(10, 15).exit_with(code)
    if is_damaged:
        Path("a/iter_0000010/__1_0.distcp").unlink()
    Attempt("b")
    assert local_steps() == left


def test_a_directory_that_has_lost_its_training_is_logged():
    Attempt("a").train(5)
    shutil.move("a", "unmounted")
    assert "check its mount" in Attempt("a").logged("training")[0]


def test_finished_trainings_leave_nothing_on_the_node():
    for name in "abc":
        Attempt(name).train(5, 10).exit_with(0)
    assert (local_steps(), len(list(NODE.glob(".perdure-training-*")))) == ([5, 10], 1)


def test_an_unfinished_first_checkpoint_beside_another_training_blocks_nothing():
    Attempt("a").train(5)
    local_save_of(Path("local"), "host0", Attempt("b").save(3), (0,))
    assert Attempt("b").step == 0


def test_the_job_waits_for_the_directory_that_its_script_names():
    Attempt(None, trainer_save_dir="a").train(5)
    assert Attempt(None, trainer_save_dir="b").step == 0
    job = Attempt(None, starts=False)
    job.attach()
    job.report_inventory("n0")
    job.do(ScriptConfigured({"trainer_save_dir": "a"}, ()))
    job.reach_barrier(*job.states)
    assert job.phase is JobPhase.FORMING
    job.report_inventory("n0")
    assert (job.step, Attempt("a").step) == (5, 5)


@pytest.mark.parametrize("save", ["a", None])
def test_an_array_element_does_not_continue_its_sibling(save):
    Attempt(save, "80_1").train(10)
    assert Attempt(save, "80_2").ending[0] == 96
    assert (Attempt(save, "80_1").step, Attempt(save, "81_2").step) == (10, 10)


@pytest.mark.parametrize(
    ("save", "ckpt_step", "step"),
    [("a", None, 35), (None, None, 35), ("new", None, 0), ("new", 35, 35), ("one", None, 30)],
)
def test_local_checkpoints_of_an_earlier_release(save, ckpt_step, step):
    shutil.copytree(STORED / "checkpoints/format2-328f39a", "a")
    shutil.copytree("a/iter_0000030", "one/iter_0000030")
    shutil.copytree(STORED / "checkpoints/local-328f39a", NODE)
    assert (Attempt(save, ckpt_step=ckpt_step).step, Attempt(save).step) == (step, step)
    assert local_steps() == [35]


def test_prune_leaves_other_trainings_their_newest_checkpoint():
    Attempt("a").train(3, 5)
    Attempt("b").train(7, 9)
    assert [row.step for row in outdated(read_rows(Path("b"), Path("local")), 1)] == [7]
    assert [row.step for row in outdated(read_rows(None, Path("local")), 1)] == [3, 7]


# ---- rollbacks ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("save", "keep"), [("a", None), ("a", 1), (None, None)])
def test_a_rollback_happens_once(save, keep):
    Attempt(save).train(10, 90)
    resumed = [Attempt(save, ckpt_step=10, most_recent_k=keep).train(step).step for step in (15, 20, 30, 35)]
    assert resumed == [10, 15, 20, 30]


def test_a_rollback_counts_although_the_job_was_killed_before_it_updated_the_record():
    Attempt("a").train(10, 20)
    local_save_of(Path("local"), "host0", Attempt("a", ckpt_step=10).save(15), (0, 1))
    assert Attempt("a", ckpt_step=10).step == 15


def test_a_rollback_that_saves_nothing_abandons_nothing():
    Attempt("a").train(10, 20)
    assert [Attempt("a", ckpt_step=step).step for step in (10, 10, None)] == [10, 10, 20]


@pytest.mark.parametrize("ckpt_step", [10, None])
def test_no_job_falls_back_to_the_abandoned_branch(ckpt_step):
    for step in range(10, 400, 10):  # more than an inventory lists
        commit(Path("a"), written_save(Path("a"), SaveId(step, 1, 0)), created=0.0)
    Attempt("a", ckpt_step=10).train(15)
    shutil.rmtree("local")
    assert Attempt("a", ckpt_step=ckpt_step).step == 10
    shutil.rmtree("a/iter_0000010")
    assert Attempt("a", ckpt_step=ckpt_step).ending[0] == 95


def test_retention_keeps_the_base_of_a_rollback_before_the_abandoned_steps():
    Attempt("a").train(10, 50)
    Attempt("a", ckpt_step=10, most_recent_k=2).train(20)
    assert (local_steps(), [row.step for row in read_rows(Path("a"), None)]) == ([10, 20], [10, 20])


def test_rolling_back_again_and_undoing_a_rollback():
    Attempt("a").train(10, 50)
    Attempt("a", ckpt_step=10).train(20)
    assert "set rollback_id = 1" in Attempt("a", ckpt_step=10).logged("rollback")[0]
    assert [Attempt("a", ckpt_step=10, rollback_id=1).train(step).step for step in (12, 13)] == [10, 12]
    assert (Attempt("a").step, Attempt("a", ckpt_step=10, rollback_id=1).train(60).step) == (13, 10)
    assert Attempt("a", ckpt_step=50).train(55).step == 50
    shutil.rmtree("local")
    assert Attempt("a").step == 50


def fallen_back(**settings):
    """Return an attempt that has quarantined the step that it first resumed from."""
    job = Attempt("a", **settings)
    quarantine.fall_back(job.state, fault_of(job.state))
    job.restart("n0/1")
    job.obey()
    return job


@pytest.mark.parametrize("end", ["kill", "exit", "exit after further steps"])
def test_a_fallback_abandons_no_quarantined_checkpoint(end):
    Attempt("a").train(10, 30).exit_with(75)
    shutil.rmtree("local")
    job = fallen_back().train(20)
    assert job.step == 10
    if end == "exit after further steps":
        job.report("n0/0", step=35)
    if end != "kill":
        job.exit_with(75)
    rows = read_rows(Path("a"), None)
    assert [row.step for row in rows] == [10, 20, 30]
    assert newest_row(rows).step == 30
    assert 30 not in [row.step for row in outdated(rows, 1)]
    assert (read_tracker(Path("a")), newest_usable(Path("a"))) == (30, 30)
    shutil.copytree("a", "b")
    assert (Attempt("a").step, Attempt("b").step) == (30, 30)


def test_killed_jobs_get_past_a_checkpoint_that_each_of_them_quarantines():
    Attempt("a", most_recent_k=2).train(10, 40).exit_with(75)
    shutil.rmtree("local")
    resumed_steps = []
    for step in (20, 30, 50):
        resumed_steps.append(fallen_back(most_recent_k=1).train(step).step)
    assert resumed_steps == [10, 20, 30]
    assert Attempt("a").step == 50


def test_a_fallback_abandons_no_checkpoint_that_was_out_of_reach():
    Attempt("a").train(10, 25).exit_with(75)
    (checkpoint,) = NODE.glob("iter_0000025*")
    Path("away").mkdir()
    for path in checkpoint.glob("__1*"):
        shutil.move(path, "away")
    assert Attempt("a").train(20).step == 10
    shutil.copytree("away", checkpoint, dirs_exist_ok=True)
    assert Attempt("a").step == 25


# ---- the file -------------------------------------------------------------------------------------------------


def test_the_stored_sample_opens():
    first, second, third = (1 << 62 | seconds << 30 | 77 for seconds in (1000, 2000, 3000))
    rollbacks = (Rollback(10, first, second),), Rollback(10, first, third, 1)
    record = TrainingRecord(77, "/ckpt", (first, second, third), 1, *rollbacks, True, True, True, "80_1")
    assert read_training(STORED / "training-1" / IN_HOME) == TrainingFile(1, record, True)


def test_the_stored_ranges_open_and_only_a_record_with_ranges_has_their_format(tmp_path):
    record = read_training(STORED / "training-2" / IN_HOME).training
    experiment = Experiment("recipe", "job")
    assert record.skip_ranges == (SkipRange(11, 50, experiment),)
    assert record.own_skip_ranges == (SkipRange(11, 50, experiment), SkipRange(61, 70, experiment))
    versions = []
    for each in (record, replace(record, skip_ranges=()), replace(record, skip_ranges=(), pending=None)):
        write_training(tmp_path / IN_HOME, each, had_checkpoint=True)
        versions.append(read_training(tmp_path / IN_HOME).version)
    assert versions == [2, 2, 1]


def test_the_stored_repetition_and_rollback_to_a_frameworks_checkpoint_open():
    record = read_training(STORED / "training-1-repeating" / IN_HOME).training
    first, second, third = record.attempt_ids
    assert record.rollbacks == (Rollback(10, first, second, launched_with=(None, None), is_frameworks=True),)
    assert record.repeating == (third,)


def test_the_stored_launch_opens_and_its_arguments_are_still_recognized():
    record = read_training(STORED / "training-1-launch" / IN_HOME).training
    arguments = arguments_of(["python", "train.py", "--fold", "0", "lr=0.1"])
    assert (record.arguments, record.launch, record.is_paused) == (arguments, digest_of(arguments), True)


@pytest.mark.parametrize(("content", "fix"), [("{", "repair it"), ('{"version": 3}', "upgrade perdure")])
def test_a_record_that_cannot_be_read_stops_the_job(content, fix):
    Attempt("a")
    Path("a", IN_HOME).write_text(content)
    code, reason = Attempt("a").ending
    assert (code, fix in reason) == (78, True)


def test_a_daemon_of_an_earlier_attempt_does_not_replace_the_record():
    old, new = (Attempt("a").orders("n0").training for _ in range(2))
    write_training(Path("a", IN_HOME), replace(old, revision=9), had_checkpoint=False)
    assert read_training(Path("a", IN_HOME)).training == new


def test_no_resume_is_not_logged_if_the_home_lists_a_checkpoint_of_the_framework():
    shutil.copytree(STORED / "framework-1", "committed")
    assert not Attempt("committed").logged("no_resume")
    Path("begun").mkdir()
    Path("begun/.perdure-framework-0.json").write_text('{"format": 1, "checkpoints": []}')
    assert Attempt("begun").logged("no_resume")


def test_the_record_is_stored_on_a_node_that_has_no_local_directory_yet():
    job = Attempt("a")
    shutil.rmtree("local")
    job.obey()
    assert list(NODE.glob(".perdure-training-*.json"))

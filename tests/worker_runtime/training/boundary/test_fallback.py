"""Scheduling, committing and choosing a framework's own checkpoints."""

import os
import shutil
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from perdure.protocol.divergence import LossReport, LossState, Spared
from perdure.protocol.settings import Settings
from perdure.worker_runtime.resume_check.check import RoundCheck
from perdure.worker_runtime.training.boundary import fallback
from perdure.worker_runtime.training.boundary.checkpoint_record import Committed, Record
from perdure.worker_runtime.training.boundary.fallback import NativeCheckpoints
from perdure.worker_runtime.training.boundary.training import FrameworkRound
from perdure.worker_runtime.training.job_requests import ScriptRefused


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "one")
    monkeypatch.setattr(RoundCheck, "current", RoundCheck())  # an earlier test may have left a loss behind


def round_with(resume=None, **settings):
    resume = resume and MagicMock(step=resume)
    settings = Settings(**{"save": "s"} | settings)
    place = {"rank": 0, "local_rank": 0, "world_size": 1}
    return MagicMock(**place, attempt_id=1, resume=resume, settings=settings)


def opened(directory="out", call=0, **settings):
    native = NativeCheckpoints(round_with(**settings), call)
    native.open(directory)
    return native


def write(path, weights):
    """Write a checkpoint as the framework does, in place if it exists."""
    Path(path).mkdir(parents=True, exist_ok=True)
    Path(path, "config.json").write_text("{}")
    Path(path, "model.bin").write_text(weights)


def save(native, step, *, commits=True, is_requested=False, **more):
    path, native.is_requested = Path(f"out/{step}").absolute(), is_requested
    native.begin(str(path))
    write(path, f"weights of step {step}")
    if commits:
        native.commit(str(path), step, **more)
    return str(path)


def test_the_next_job_finds_the_checkpoint_only_through_its_checkpoint_directory(monkeypatch):
    for settings in ({}, {"save": None}, {"save": "s3://bucket/job"}):
        shutil.rmtree("out", ignore_errors=True)
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "one")
        path = save(opened(**settings), 4)
        assert (opened(**settings).choose("initial"), opened(call=1, **settings).choose("initial")) == (path, "initial")
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "two")
        assert opened(**settings).choose(None) == (None if settings == {"save": None} else path)
    assert opened("another").choose(None) == path


def test_an_unfinished_checkpoint_is_not_chosen_even_if_the_script_requests_it():
    native = opened()
    native.choose("initial", 2)
    native.begin_steps(2, is_restored=False)
    unfinished = save(native, 4, commits=False)
    assert opened().choose(unfinished, 4) == "initial"
    committed = save(opened(), 3)
    assert opened().choose(unfinished, 4) == committed
    assert opened().choose("continued-without-perdure", 9) == "continued-without-perdure"


def test_a_deleted_checkpoint_is_skipped_but_the_training_never_starts_over():
    older, newer = save(opened(), 4), save(opened(), 8)
    shutil.rmtree(newer)
    assert opened().choose(None) == older
    shutil.rmtree(older)
    assert opened().choose(None) == "s/framework-0/8"
    assert os.listdir("s/framework-0") == ["8"]
    shutil.rmtree("s/framework-0")
    with pytest.raises(FileNotFoundError, match=r"delete .* to start over"):
        opened().choose(None)


def test_a_deleted_checkpoint_is_not_committed_while_it_is_written_again():
    older = save(opened(), 4)
    shutil.rmtree(save(opened(), 8))
    native = opened()
    native.choose(None)
    native.begin_steps(4, is_restored=False)
    unfinished = save(native, 8, commits=False)
    assert opened().choose(None) == older
    assert opened().choose(unfinished, 8) == older


def test_a_request_for_a_step_that_a_rollback_has_abandoned_is_not_followed():
    abandoned = save(opened(), 12)
    native = opened(ckpt_step=4)
    native.begin_steps(4, is_restored=True)
    committed = save(native, 6)
    assert opened(ckpt_step=4).choose(abandoned, 12) == committed
    native.commit(abandoned, 12)
    assert opened(ckpt_step=4).choose(abandoned, 12) == abandoned


def roll_back(step):
    opened(ckpt_step=step).begin_steps(step, is_restored=True)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_request_for_an_abandoned_path_that_something_else_has_written_is_an_error(is_deleted):
    path = save(opened(), 12)
    roll_back(4)
    committed = save(opened(), 6)
    assert opened().choose(path, 12) == committed
    if is_deleted:
        shutil.rmtree(path)
    write(path, "WEIGHTS of step 12")
    with pytest.raises(ValueError, match=r"model.bin has changed since.*delete s/.perdure-framework-0.json to load it"):
        opened().choose(path, 12)
    opened().begin(path)
    assert opened().choose(path, 12) == committed
    Path("s/.perdure-framework-0.json").unlink()
    assert opened().choose(path, 12) == path


def test_a_checkpoint_that_the_training_has_not_committed_is_abandoned_until_it_is_written_again():
    for step in (2, 12):
        opened().begin_uncommitted(f"out/{step}", step)
        write(f"out/{step}", "saved at the exact level")
    roll_back(4)
    assert opened().choose("out/2", 2) == "out/2"
    committed = save(opened(), 6)
    assert opened().choose("out/12", 12) == committed
    opened().begin_uncommitted("out/12", 12)  # even with the same bytes
    assert opened().choose("out/12", 12) == "out/12"


def test_file_times_a_copy_and_a_further_or_missing_file_do_not_end_a_refusal():
    path = save(opened(), 12)
    roll_back(4)
    os.rename(path, "moved")
    shutil.copytree("moved", path)
    os.utime(Path(path, "model.bin"), (1, 1))
    Path(path, "results.json").write_text("{}")
    Path(path, "config.json").unlink()
    native = opened()
    assert native.choose(path, 12) is None
    text, level = native._round.log.call_args.args
    assert text.startswith(f"loading no checkpoint instead of {path}, because")
    assert level == "warning"


def test_an_abandoned_checkpoint_may_be_a_single_file():
    path = Path("last.ckpt")
    path.write_bytes(bytes(1 << 17) + b"old")
    opened().commit(str(path), 12)
    roll_back(4)
    assert opened().choose(path) is None
    path.write_bytes(bytes(1 << 17) + b"new")
    with pytest.raises(ValueError, match="has changed since"):
        opened().choose(path)


def test_only_one_of_many_shards_is_read():
    write("out", "weights")
    for rank in range(20):
        Path(f"out/rng_state_{rank}.pth").touch()
    assert len(fallback.files.digests_of("out")) == 3


def test_a_checkpoint_that_the_training_has_not_written_is_not_abandoned():
    write("out/1000", "the user's own")
    trial = opened()
    trial.choose(None)
    trial.begin_steps(0, is_restored=False)
    save(trial, 4)
    assert opened().choose("out/1000", 1000) == "out/1000"
    roll_back(2)
    assert opened().choose("out/1000", 1000) == "out/1000"


def test_a_checkpoint_that_was_never_committed_does_not_replace_a_refused_one():
    abandoned = save(opened(), 12)
    roll_back(4)
    committed = save(opened(), 6)
    write("out/8", "only weights")
    assert opened().choose(abandoned, 12) == committed


def test_the_start_of_a_training_replaces_a_refused_checkpoint_unless_it_is_abandoned_too():
    native = opened()
    native.choose("out/8", 8)
    native.begin_steps(8, is_restored=False)
    abandoned = save(native, 12)
    roll_back(10)
    assert opened().choose(abandoned, 12) == "out/8"
    save(opened(), 8)
    roll_back(4)
    with pytest.raises(ValueError, match="gone back to a step before out/8"):
        opened().choose(abandoned, 12)
    committed = save(opened(), 6)
    assert opened().choose(abandoned, 12) == committed


def test_a_restore_without_committed_checkpoints_writes_no_record():
    write("out/12", "saved without perdure")
    roll_back(4)
    assert not Path("s").exists()


def test_a_request_for_a_step_that_the_training_has_gone_back_from_is_not_followed():
    save(opened(), 6)
    partial = save(opened(), 10, is_whole=False)
    committed = save(opened(), 8)
    assert opened().choose(partial, 10) == committed


def test_a_checkpoint_within_a_buffer_is_the_last_resort():
    native = opened()
    partial = save(native, 5, is_whole=False)
    assert native.is_due(6)
    assert opened().choose(None) == partial
    whole = save(native, 6)
    assert not native.is_due(7)
    partial = save(native, 10, is_whole=False)
    assert opened().choose(partial, 10) == whole


@pytest.mark.parametrize(("count", "left"), [(None, [1, 2, 10, 21, 27]), (2, [10, 21, 24, 27])])
def test_save_retain_interval_keeps_the_first_checkpoint_from_each_multiple_on(count, left):
    for step in (1, 2, 3):
        save(opened(), step, is_requested=True)
    native = opened(save_retain_interval=10, most_recent_k=count)
    native.begin_steps(3, is_restored=False)
    assert (native.is_due(9), native.is_due(10)) == (False, True)
    for step in (5, 10, 15, 21, 24, 27):
        save(native, step, is_requested=True)
    assert sorted(map(int, os.listdir("out"))) == left
    assert native.spares("out/10")  # from the framework's own limit


def test_most_recent_k_keeps_the_scripts_checkpoints():
    native = opened(most_recent_k=1)
    for step in range(1, 6):
        save(native, step, is_requested=step != 2)
    assert sorted(each.name for each in Path("out").iterdir()) == ["2", "5"]


def test_most_recent_k_keeps_the_last_good_checkpoint_of_a_diverged_training(monkeypatch):
    def kept_after(step, loss=None):
        monkeypatch.setattr(fallback.current_check(), "latest_loss", lambda: loss)
        save(opened(most_recent_k=1), step, is_requested=True)
        return sorted(os.listdir("out"))

    kept_after(2)
    assert kept_after(4, LossReport(0, 0, LossState.APPLIED, 4)) == ["2", "4"]
    assert kept_after(6) == ["2", "6"]

    postponed = {}
    monkeypatch.setattr(fallback.current_check(), "delete_after_next_loss", postponed.__setitem__)
    assert kept_after(8, LossReport(0, 0, LossState.FINITE, 7)) == ["6", "8"]
    postponed[8]()
    assert os.listdir("out") == ["8"]
    assert opened().choose(None) == os.path.abspath("out/8")


@pytest.fixture
def postponed(monkeypatch):
    """Let the loss be finite, and return the deletions that wait for the next one, by the step of their checkpoint."""
    deletions = {}
    monkeypatch.setattr(fallback.current_check(), "latest_loss", lambda: LossReport(0, 0, LossState.FINITE, 1))
    monkeypatch.setattr(fallback.current_check(), "delete_after_next_loss", deletions.__setitem__)
    return deletions


def test_the_limit_on_extra_checkpoints_that_an_adapter_sets_awaits_the_next_loss(postponed):
    native = opened()
    native.kept = 1
    for step in (2, 4):
        save(native, step, is_requested=True)
    assert sorted(os.listdir("out")) == ["2", "4"]
    postponed[4]()
    assert os.listdir("out") == ["4"]


@pytest.mark.parametrize(("is_written_again", "left"), [(False, ["4"]), (True, ["2", "4"])])
def test_the_frameworks_deletion_of_the_previous_checkpoint_awaits_the_next_loss(postponed, is_written_again, left):
    native = opened()
    for step in (2, 4):
        save(native, step)
    assert native.spares("out/2")
    if is_written_again:
        native.begin("out/2")
    postponed[4]()
    assert sorted(os.listdir("out")) == left


def test_a_record_that_cannot_be_written_commits_and_deletes_nothing(monkeypatch):
    native = opened(most_recent_k=1)
    save(native, 1, is_requested=True)
    with monkeypatch.context() as patch:
        patch.setattr(fallback.files, "write_durably", MagicMock(side_effect=OSError("full")))
        patch.setattr(fallback, "report_checkpoint", None)
        save(native, 2, is_requested=True)
    assert opened().choose(None) == os.path.abspath("out/1")
    save(native, 3, is_requested=True)
    assert os.listdir("out") == ["3"]


def test_a_step_that_was_not_loaded_is_an_error():
    save(opened(), 4)
    native = opened()
    native.choose(None)
    with pytest.raises(RuntimeError, match=r"must continue from .*4, but they begin at the steps \[0\]"):
        native.begin_steps(0, is_restored=False)


def test_a_missed_interval_stays_due():
    native = opened(save_interval=4)
    assert [step for step in range(1, 7) if native.is_due(step)] == [4, 5, 6]
    save(native, 6)
    assert [step for step in range(7, 9) if native.is_due(step)] == [8]


def test_an_automatic_interval_limits_the_time_in_saves(monkeypatch):
    clock = MagicMock(**{"monotonic.return_value": 1000.0})
    monkeypatch.setattr(fallback, "time", clock)
    native = opened(save_interval="auto")
    assert (native.is_due(9), native.is_due(10)) == (False, True)
    clock.monotonic.return_value += 10 * 30
    path = save(native, 10, commits=False)
    clock.monotonic.return_value += 119
    native.commit(path, 10)
    assert (native.is_due(89), native.is_due(90)) == (False, True)


def test_perdures_checkpoint_wins_if_it_is_later_or_a_rollback_names_it():
    save(opened(), 8)
    assert [opened().supersedes(4), opened().supersedes(8), opened(ckpt_step=4).supersedes(4)] == [True, False, False]
    native = opened(ckpt_step=4)
    native.begin_steps(4, is_restored=True)
    assert not opened().supersedes(4)
    save(native, 6)
    assert opened(ckpt_step=4).supersedes(4)


@pytest.mark.parametrize(
    ("job", "text"), [({"resume": 4}, "step 4 and cannot resume from it"), ({"save": "s3://b/job"}, "object store.*")]
)
def test_an_unreadable_checkpoint_and_a_bucket_are_refused(job, text):
    training = FrameworkRound(round_with(**job), "Toy", 0, MagicMock(), rescue=False)
    with pytest.raises(ScriptRefused, match=f"{text}, because of the engine"):
        training.begin_training("out", fallback="of the engine")


def test_a_stored_record_opens_and_a_newer_format_is_refused():
    record = Record(Path(__file__).parents[3] / "stored/framework-1/.perdure-framework-0.json", "")
    assert record.checkpoints == [Committed("/out/checkpoint-4", 4, 2, is_extra=True, rollback="None None")]
    assert (record.unfinished, record.initial) == (["/out/checkpoint-8"], "/pretrained/checkpoint-2")
    Path("newer").write_text('{"format": 2}')
    with pytest.raises(ValueError, match="upgrade perdure"):
        Record(Path("newer"), "")


def test_a_stored_record_still_recognizes_its_abandoned_checkpoint():
    sample = Path(__file__).parents[3] / "stored/framework-abandoned-1.json"
    Path("record").write_text(sample.read_text().replace("OUT", os.path.abspath("out")))
    record = Record(Path("record"), "")
    write("out/4", "weights of step 4")
    write("out/12", "weights of step 12")
    assert record.choose_load("out/12", 12).argument == os.path.abspath("out/4")
    write("out/12", "WEIGHTS of step 12")
    with pytest.raises(ValueError, match="has changed since"):
        record.choose_load("out/12", 12)


def test_a_spared_checkpoint_that_the_framework_has_given_up_goes_with_the_next_inexact_resume(tmp_path):
    def commit(step, inexact_step):
        record = Record(tmp_path / "record.json", owner="")  # as in a new round
        (tmp_path / f"step-{step}").mkdir()
        checkpoint = Committed(str(tmp_path / f"step-{step}"), step, 1)
        record.commit(checkpoint, spared=Spared(inexact_step=inexact_step))
        record.delete_replaced(checkpoint)
        return record

    commit(1, None)
    record = commit(2, 1)
    record.outdated.append(str(tmp_path / "step-1"))
    record.write()
    commit(3, 1)
    assert (tmp_path / "step-1").exists()
    commit(4, 3)
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-2", "step-3", "step-4"]

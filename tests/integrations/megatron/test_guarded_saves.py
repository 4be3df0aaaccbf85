"""Megatron's own saves in a real directory, with a stand-in for Megatron. test_failed_saves.py has the real jobs."""

import errno
import os
import random
import shutil
from pathlib import Path

import pytest
from torch.distributed.checkpoint.filesystem import FileSystem

from perdure.checkpoint_io.format.names import DCP_METADATA, TRACKER, committed_name, committed_step
from perdure.cli.checkpoints.keeping import keep_step
from perdure.cli.printing import CommandError
from perdure.integrations.megatron.checkpoints.directory import delete_unless_kept, steps_in
from perdure.integrations.megatron.checkpoints.megatron_writer import guarded_saves, save_files
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate

from ...mentions import Mentions
from .simulated_megatron import FULL, Megatron, one_rank  # noqa: F401

pytestmark = pytest.mark.usefixtures("one_rank")

both_kinds = pytest.mark.parametrize("async_save", [False, True])


@both_kinds
def test_the_retry_of_a_retained_step_is_kept_in_its_place_even_by_a_later_job(tmp_path, async_save):
    options = {"save_retain_interval": 8, "async_save": async_save}
    with Megatron(tmp_path, last_step=11, **options).connected() as first:
        first.refuse = [None, "tail"]
        first.finish()
    with Megatron(tmp_path, step=11, last_step=20, **options).connected() as second:
        second.finish()
    retry = first.commits[1]
    assert second.stored == [retry, 16, 20]
    assert first.lines("in its place") == [Mentions("step 8", "save_retain_interval = 8", f"step {retry}")]
    assert second.lines("in its place") == []


def test_with_most_recent_k_the_multiples_are_kept_in_addition(tmp_path):
    with Megatron(tmp_path, last_step=28).connected() as megatron:
        megatron.round.settings.save_retain_interval = 12
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 3)
        megatron.finish()
    assert megatron.stored == [12, 20, 24, 28]


def test_no_mark_is_accepted_once_the_deletion_has_looked_for_it(tmp_path, monkeypatch):
    refused = []

    def remove_after_a_users_attempt(checkpoint, **options):
        with pytest.raises(CommandError):
            keep_step(checkpoint.parent, committed_step(checkpoint.name))
        refused.append(checkpoint.name)
        remove(checkpoint, **options)

    remove = shutil.rmtree
    kept, other = tmp_path / committed_name(4), tmp_path / committed_name(8)
    for checkpoint in (kept, other):
        checkpoint.mkdir()
        (checkpoint / DCP_METADATA).touch()
    keep_step(tmp_path, 4)
    monkeypatch.setattr(shutil, "rmtree", remove_after_a_users_attempt)
    delete_unless_kept([kept, other])
    assert (steps_in(tmp_path), refused) == ([4], [other.name])


def test_a_failed_last_save_is_repeated_after_an_older_one_has_ended(tmp_path):
    with Megatron(tmp_path, last_step=5, async_save=True).connected() as megatron:
        megatron.polls = 5
        megatron.refuse = [None, "mkdir"]
        megatron.finish()
    assert (megatron.commits, megatron.tracked) == ([4, 5], 5)


def test_an_older_save_does_not_take_the_tracker_file_from_a_newer_one(tmp_path):
    """A callback may turn `async_save` off for one save."""
    with Megatron(tmp_path, step=4, async_save=True).connected() as megatron:
        megatron.save()
        megatron.options.async_save = False
        megatron.step = 5
        megatron.save()
        megatron.poll(blocking=True)
    assert (megatron.commits, megatron.tracked, megatron.stored) == ([5], 5, [4, 5])
    assert not list(tmp_path.glob("*uncommitted*"))


@pytest.mark.parametrize(("refusal", "tracked"), [(None, 8), ("tail", 4)])
def test_the_tracker_file_does_not_name_a_step_while_a_rollback_overwrites_it(tmp_path, refusal, tracked):
    with Megatron(tmp_path, last_step=8).connected() as first:
        first.finish()
    with Megatron(tmp_path, step=4, origin=Origin({"ckpt_step": 4})).connected() as second:
        second.refuse = [refusal]
        second.train_to(8)
    assert second.tracked == max(second.stored) == tracked


@pytest.mark.parametrize(("options", "is_kept"), [({}, True), ({"load": "elsewhere"}, False)])
def test_overwriting_the_only_checkpoint_keeps_the_tracker_file_if_the_job_loads_there(tmp_path, options, is_kept):
    """Without that file, a restart would begin from other weights, and raise no error."""
    with Megatron(tmp_path, last_step=4).connected() as first:
        first.finish()
    with Megatron(tmp_path, step=0, origin=Origin(options)).connected() as second:
        second.check_tracker = lambda: None  # only here may the file name an incomplete checkpoint
        second.refuse = ["tail"]
        second.train_to(4)
    assert (tmp_path / TRACKER).exists() == is_kept


@pytest.mark.parametrize("refusal", [None, "tail"])
def test_retention_spares_the_checkpoint_that_a_rollback_has_started_from(tmp_path, refusal):
    with Megatron(tmp_path, last_step=8).connected() as first:
        first.finish()
    with Megatron(tmp_path, 4, 12, Origin({"ckpt_step": 4}), save_retain_interval=100).connected() as second:
        second.refuse = [refusal]
        second.finish()
    assert second.stored == [4, 12]


def test_a_restart_misses_no_retained_step_from_before_the_first_load(tmp_path):
    first = Megatron(tmp_path, 100, 112, Origin({"load": "elsewhere"}), save_retain_interval=50)
    first.saves.note_load(None)
    standby = ResumeCandidate(102, first.saves._origin.saved_now(), str(tmp_path))
    with Megatron(tmp_path, 102, 112, Origin({"load": "elsewhere"}), save_retain_interval=50).connected() as second:
        second.saves.note_load(standby)
        second.finish()
    assert (second.stored, second.lines("in its place")) == ([112], [])


@pytest.mark.parametrize("broken", ["unlink", "listing"])
def test_a_failed_deletion_is_no_failure_of_the_new_checkpoint(tmp_path, monkeypatch, broken):
    def refuse(*args, **options):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    with Megatron(tmp_path, last_step=8).connected() as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 1)
        megatron.train_to(4)
        if broken == "listing":
            monkeypatch.setattr(save_files, "beyond_most_recent", refuse)
        else:  # unlike permissions, this also stops root
            config = tmp_path / committed_name(4) / "run_config.yaml"
            config.unlink()
            config.mkdir()
        megatron.finish()
    assert (megatron.commits, megatron.failures, megatron.stored) == ([4, 8], [], [4, 8])
    assert megatron.warnings + megatron.lines("cannot") == [Mentions("cannot delete", str(tmp_path))]


@both_kinds
def test_a_save_that_has_written_no_tracker_file_there_is_not_committed(tmp_path, async_save):
    with Megatron(tmp_path, async_save=async_save).connected() as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 1)
        megatron.train_to(7)
        megatron.save(write=list)
    assert megatron.failures == [(7, Mentions(TRACKER))]
    assert (megatron.tracked, steps_in(tmp_path)) == (4, [4])


@pytest.mark.parametrize(("refusal", "count"), [(None, 1), ("tail", 0)])
def test_megatrons_line_about_success_waits_for_the_commit(tmp_path, refusal, count):
    saved = "  successfully saved checkpoint from iteration       4 to /save [ t 1/2, p 1/1 ]"

    def write():
        megatron.module.print_rank_0(saved)
        megatron.module.print_rank_0("another line")
        megatron._write()

    with Megatron(tmp_path, step=4).connected() as megatron:
        megatron.refuse = [refusal]
        megatron.save(write)
    assert megatron.printed == ["another line"] + [saved] * count


@pytest.fixture(params=["lustre/run", "home/code/../run", "home/run_link", "{cwd}/home/code/../run/"])
def save(request, tmp_path, monkeypatch):
    """Return a path of `lustre/run`."""
    for name in ("lustre/code", "lustre/run", "home"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "home/code").symlink_to(tmp_path / "lustre/code")
    (tmp_path / "home/run_link").symlink_to(tmp_path / "lustre/run")
    monkeypatch.chdir(tmp_path)
    return request.param.format(cwd=tmp_path)


def test_the_commit_and_the_retention_find_the_directory_that_megatron_writes(save, tmp_path):
    with Megatron(save, last_step=8).connected() as megatron:
        megatron.saves.hooks.keep_most_recent(save, 1)
        megatron.finish()
    assert (steps_in(tmp_path / "lustre/run"), (tmp_path / "lustre/run" / TRACKER).read_text()) == ([8], "8")
    assert sorted(os.listdir("home")) == ["code", "run_link"]


def test_the_error_that_torch_drops_in_a_writer_thread_fails_the_save(save):
    def write():
        shard = Path(save, committed_name(4), "__0_1.distcp")
        shard.symlink_to("/dev/full")
        with pytest.raises(OSError, match=FULL), FileSystem().create_stream(shard, "wb") as stream:
            stream.write(b"weights")
        megatron._write()

    with Megatron(save, step=4).connected() as megatron:
        megatron.save(write)
    assert (megatron.failures, megatron.tracked) == ([(4, Mentions(FULL))], None)


# ---- random trainings -----------------------------------------------------------------------------------------------


def plain_megatron_keeps(saved_steps, retain_interval):
    """Each save deletes the previous checkpoint, unless that is of a multiple of `save_retain_interval`."""
    return [step for step in saved_steps if step % retain_interval == 0 or step == saved_steps[-1]]


def disturb(megatron, chance):
    """Draw what happens to the next saves."""
    megatron.polls = chance.choice([1, 2, 3, 7])
    megatron.refuse = [chance.choice([None, None, "mkdir", "tail"])]
    if chance.random() < 0.03:
        megatron.kill_worker()


def train_round(megatron, chance, overtaken, *, has_faults):
    """Train with checks after each step. Return False if a fault has ended the round.

    overtaken: gets the steps that were still being written when a synchronous save began.
    """
    with megatron.connected():
        while megatron.step < megatron.last_step:
            if has_faults:
                disturb(megatron, chance)
            try:
                megatron.train_step()
            except RuntimeError as error:
                assert "was killed" in str(error)  # noqa: PT017
                assert megatron.failures or megatron.tracked == megatron.step
                return False
            if chance.random() < 0.1:  # an operator's checkpoint, or a callback's synchronous one
                is_async = megatron.options.async_save
                megatron.options.async_save = is_async and chance.random() < 0.5
                if not megatron.options.async_save:
                    overtaken.update(megatron.saves.record.pending_steps)
                megatron.save()
                megatron.options.async_save = is_async
            megatron.check_tracker()
            if megatron.commits:
                assert megatron.tracked == megatron.commits[-1] == max(megatron.commits)
            if has_faults and chance.random() < 0.03:
                return False
        megatron.refuse = megatron.refuse[:1]  # the storage recovers in time for one repetition
        megatron.finish()
    return True


@both_kinds
@pytest.mark.parametrize("seed", range(20))
def test_random_trainings_follow_megatrons_rules(tmp_path, seed, async_save):
    chance = random.Random(seed)
    has_faults = seed % 5 != 0
    interval = chance.choice([2, 3, 4])
    retained = interval * chance.choice([1, 2, 3])
    last_step = chance.randrange(20, 40)
    options = {"save_interval": interval, "save_retain_interval": retained, "async_save": async_save}
    commits = []
    lines = []
    overtaken = set()
    has_ended = False
    step = 0
    while not has_ended:
        megatron = Megatron(tmp_path, step, last_step, **options)
        megatron.saves.note_load(ResumeCandidate(step, None, str(tmp_path)) if step else None)
        megatron.saves.record.saved_step = step  # as `RoundCheckpoints.finish_load` does
        has_ended = train_round(megatron, chance, overtaken, has_faults=has_faults)
        commits += megatron.commits
        lines += megatron.lines("in its place")
        step = megatron.tracked or 0

    assert commits == sorted(set(commits))
    assert megatron.tracked == last_step
    assert set(steps_in(tmp_path)) - set(commits) <= overtaken, "nothing else that is unfinished is left"
    # For each retained step, the first commit from there on stays.
    firsts = {min(each for each in commits if each >= step) for step in range(retained, last_step + 1, retained)}
    assert [step for step in megatron.stored if step in commits] == sorted(firsts | {last_step})
    missed = [step for step in range(retained, last_step, retained) if step not in commits]
    assert len(lines) == len({min(each for each in commits if each > step) for step in missed})
    if not has_faults and not async_save:
        assert (megatron.stored, lines) == (plain_megatron_keeps(commits, retained), [])


@both_kinds
@pytest.mark.parametrize("seed", range(6))
def test_a_rollback_or_a_new_experiment_lowers_the_tracker_file(tmp_path, seed, async_save):
    chance = random.Random(seed)
    with Megatron(tmp_path, last_step=chance.choice([4, 12, 24]), async_save=async_save).connected() as first:
        first.finish()
    step = chance.randrange(0, first.last_step, 4)
    has_ended = False
    while not has_ended:
        second = Megatron(tmp_path, step, step + 6, Origin({"load": "elsewhere"}), async_save=async_save)
        second.saves.note_load(None)
        has_ended = train_round(second, chance, set(), has_faults=True)
    assert second.tracked == step + 6


@both_kinds
def test_a_save_is_not_committed_if_rank_0_cannot_see_a_shard(tmp_path, monkeypatch, async_save):
    monkeypatch.setattr(save_files, "VISIBLE_S", 0)
    with Megatron(tmp_path, step=4, async_save=async_save).connected() as megatron:
        megatron.save()
        megatron.poll(blocking=True)
        monkeypatch.setattr(guarded_saves, "ranks_with", lambda _: [0, 1])
        megatron.step = 8
        megatron.save()
        megatron.poll(blocking=True)
    assert megatron.failures == [(8, Mentions("rank 1", "missing"))]
    assert (megatron.tracked, megatron.stored) == (4, [4])

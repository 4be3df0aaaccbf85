"""A checkpoint contains the side files on which its resume depends, so that every copy of it is whole."""

import random
import shutil
import threading
from pathlib import Path

import pytest

from perdure import StateMismatch
from perdure.checkpoint_io.directory import claim, fence, training_file
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.format import side_files
from perdure.checkpoint_io.format.side_files import SIDE_FILES, Scope
from perdure.checkpoint_io.storage.location import location_of
from perdure.cli.checkpoints.copying import CopyError, copy, open_source
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.own_loop.skipped_changes import Change, ChangesFile
from perdure.worker_runtime.rank.reuse.initial_random import InitialRandom

from ..sample_checkpoints import flip_bit, written_save

TESTS = Path(__file__).parents[2]
SAVE = SaveId(3, 7, 0)
NAME = "iter_0000003"
ARCHIVE = "initial-random-v1-0.zip"
CHANGE = Change("scheduler.last_epoch", "schedule", 1, 2)


def first_number(root, seed, rank=0, *, resumes=True, warn=pytest.fail):
    """Enter the training function in a new process that has this seed, and return its first random number."""
    random.seed(seed)
    initial = InitialRandom(warn)
    resume = Resume(SAVE, 2, durable=True) if resumes else None
    initial.begin(
        Enter(0, rank, 2, 0, 2, "", 0, "job", settings=Settings(save=str(root)), resume=resume, attempt_id=seed)
    )
    initial.keep()
    return random.random()


@pytest.fixture
def original(tmp_path):
    """Return a directory with a checkpoint of two ranks, whose seeds were 1 and 2."""
    root = tmp_path / "original"
    for rank in range(2):
        first_number(root, rank + 1, rank, resumes=False)
    ChangesFile(str(root), 0, 0).write(SAVE, [CHANGE])
    commit(root, written_save(root, SAVE), created=0.0, warn=pytest.fail)
    return root


def assert_whole(root):
    assert [first_number(root, 9, rank) for rank in range(2)] == [random.Random(seed).random() for seed in (1, 2)]
    assert [ChangesFile(str(root), 0, rank).changes_after(SAVE) for rank in range(2)] == [[CHANGE], []]


def as_of_an_earlier_release(checkpoint):
    for name in (ARCHIVE, "changes-0.json"):
        (checkpoint / name).unlink()


def test_a_plain_copy_is_whole_even_beside_the_files_of_another_training(original, tmp_path):
    to = tmp_path / "to"
    first_number(to, 5, resumes=False)
    shutil.copytree(original / NAME, to / NAME)
    assert_whole(to)
    commit(to, written_save(to, SaveId(4, 9, 0)), created=0.0)
    assert (to / "iter_0000004" / ARCHIVE).read_bytes() == (original / NAME / ARCHIVE).read_bytes()


@pytest.mark.parametrize("is_released", [False, True])
def test_the_commands_copy_is_whole(original, tmp_path, is_released):
    if is_released:
        as_of_an_earlier_release(original / NAME)
    assert_whole(original)
    copy(open_source(original / NAME), tmp_path / "to", lambda _: None)
    assert_whole(tmp_path / "to")


def test_a_copy_through_a_bucket_is_whole(s3, original, tmp_path):
    bucket = location_of(f"{s3.url}/run")
    copy(open_source(original / NAME), bucket, lambda _: None)
    assert_whole(bucket)
    copy(open_source(bucket / NAME), tmp_path / "to", lambda _: None)
    assert_whole(tmp_path / "to")


def test_changes_that_follow_the_commit_reach_the_checkpoint(original):
    file = ChangesFile(str(original), 0, 1)
    file.write(SaveId(3, 7, 1), [CHANGE])
    assert not (original / NAME / "changes-1.json").exists(), "that is another checkpoint of the step"
    file.write(SAVE, [CHANGE])
    assert (original / NAME / "changes-1.json").read_bytes() == (original / NAME / "changes-0.json").read_bytes()
    file.write(SAVE, [])
    assert file.changes_after(SAVE) == []


def test_a_damaged_archive_is_reported_and_ends_only_a_resume_that_needs_it(original, tmp_path):
    flip_bit(original / NAME / ARCHIVE, 8 * 1000)
    assert any(f"{ARCHIVE} is corrupt" in step.problem for step in verify_save(original / NAME) if step.problem)
    with pytest.raises(CopyError, match=f"{ARCHIVE} is corrupt"):
        copy(open_source(original / NAME), tmp_path / "to", lambda _: None)
    assert_whole(original)
    shutil.rmtree(original / side_files.INITIAL_RANDOM)
    with pytest.raises(StateMismatch, match=ARCHIVE):
        first_number(original, 9, warn=print)


def test_an_unreadable_side_file_does_not_cost_the_checkpoint(original):
    (original / side_files.INITIAL_RANDOM / "function0-rank2.json").mkdir()
    warnings = []
    assert commit(original, written_save(original, SaveId(4, 7, 0)), created=0.0, warn=warnings.append).step == 4
    assert "a copy of step 4 needs" in warnings[0]


def test_a_commit_makes_several_archives_at_once(original, monkeypatch):
    both = threading.Barrier(2, timeout=60)
    packed = side_files._packed
    monkeypatch.setattr(side_files, "RANKS_PER_ARCHIVE", 1)
    monkeypatch.setattr(side_files, "_packed", lambda *arguments: (both.wait(), packed(*arguments))[1])
    commit(original, written_save(original, SaveId(4, 7, 0)), created=0.0, warn=pytest.fail)
    assert len(list(original.glob("iter_0000004/*.zip"))) == 2


def test_format_1_is_read():
    content = side_files.unpack_initial_random(TESTS / "stored" / ARCHIVE, 0, 0)
    assert content == (TESTS / "stored" / "initial-random-1.json").read_bytes()


def test_the_list_agrees_with_the_code_and_the_docs():
    for prefix in (claim.CLAIM, fence.FENCE, training_file.IN_HOME):
        assert any(file.name.startswith(prefix) for file in SIDE_FILES)
    page = (TESTS.parent / "checkpoint_io" / "format" / "README.md").read_text().lower()
    columns = {Scope.CHECKPOINT: "yes | yes", Scope.TRAINING: "no | yes", Scope.DIRECTORY: "no | no"}
    for file in SIDE_FILES:
        assert f"| `{file.name}` | {file.purpose} | {columns[file.scope]} |".lower() in page

"""Series of jobs in which the record in `save` alone does not show whose the local checkpoints are."""

import errno
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from perdure.checkpoint_io.daemon import training
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.training_file import IN_HOME, write_training
from perdure.controller.core.state.events import InventoryReceived, ScriptConfigured
from perdure.protocol.checkpoints import SaveEvent, SaveId

from ...controller.core.harness_with_saves import LOCAL
from ..sample_checkpoints import local_save_of, written_save
from .attempts import STORED, Attempt, in_own_directory  # noqa: F401


@contextmanager
def full_home():
    def write(path, record, *, had_checkpoint):
        if path.name == IN_HOME:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        write_training(path, record, had_checkpoint=had_checkpoint)

    async def store(job):
        async with trio.open_nursery() as nursery:
            keeper = training.TrainingKeeper(job.daemon, nursery, lambda tier: None, print, print)
            keeper.order(job.orders("n0"))
            await keeper.finish()
            nursery.cancel_scope.cancel()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(training, "write_training", write)
        patch.setattr(Attempt, "obey", lambda job: trio.run(store, job))
        yield


@pytest.mark.parametrize(("earlier", "ckpt_step"), [((), None), ((10,), None), ((10, 20), 10)])
def test_local_work_survives_attempts_that_could_not_write_to_save(earlier, ckpt_step):
    if earlier:
        Attempt("a").train(*earlier)
    with full_home():
        Attempt("a", ckpt_step=ckpt_step).train(13)
        Attempt("a", ckpt_step=ckpt_step).train(15).exit_with(99)
    assert [Attempt("b").step, *(Attempt("a", ckpt_step=ckpt_step).step for _ in range(2))] == [0, 15, 15]


def test_a_deleted_directory_is_not_taken_for_one_that_could_not_be_written():
    Attempt("a").train(3)
    with full_home():
        Attempt("a").train(5)
    shutil.rmtree("a")
    assert Attempt("a").step == 0


@pytest.mark.parametrize(("name", "code"), [("a", 0), ("b", 0), ("a", 75)])
def test_a_backup_of_a_running_job_gets_none_of_its_later_work(name, code):
    job = Attempt("a").train(10)
    shutil.copytree("a", "backup")
    job.train(20, 25).exit_with(code)
    shutil.move("a", "original")
    shutil.move("backup", name)
    assert [Attempt(name).train(step).step for step in (11, 12)] == [10, 11]
    assert Attempt("original").step == 25


def test_a_node_without_the_mount_does_not_start_a_new_training():
    Attempt("a").train(10, 15)
    job = Attempt("a", starts=False)
    job.attach()
    job.report_inventory("n0")
    job.do(InventoryReceived("n0", "tcp://n0", (), training=replace(training.scan_home(job.daemon), stored=None)))
    job.reach_barrier(*job.states)
    assert job.step == 15


@pytest.mark.parametrize(("directory", "step"), [("tuned", 7), ("other", 0)])
def test_a_later_function_with_another_directory_starts_anew(directory, step):
    def second_function(job, directory):
        job.do(ScriptConfigured({"trainer_save_dir": directory}, ()))
        job.next_function()
        job.obey()
        return job

    def first_function(shards=()):
        job = Attempt(None, starts=False)
        job.attach()
        job.do(ScriptConfigured({"trainer_save_dir": "base"}, ()))
        job.report_inventory("n0")
        job.do(InventoryReceived("n0", "tcp://n0", shards, training=training.scan_home(job.daemon)))
        job.reach_barrier(*job.states)
        job.enter(*job.assigned)
        job.obey()
        return job

    job = second_function(first_function(), "tuned")
    shards = tuple(job.save_report(job.save(7), SaveEvent.WRITTEN, LOCAL, rank, "host0", function=1) for rank in (0, 1))
    assert [second_function(first_function(shards), directory).step for _ in range(2)] == [step, step]


def earlier_release(save, attempt_id, *steps):
    """Leave the checkpoints and the history of a job. Multiples of 10 are durable too."""
    Path(save).mkdir(exist_ok=True)
    lines = [f'{{"type":"header","at":{attempt_id}.5,"version":1,"settings":{{"save":"{Path(save).absolute()}"}}}}']
    for step in steps:
        local_save_of(Path("local"), "host0", SaveId(step, attempt_id, 0), (0, 1))
        if step % 10 == 0:
            commit(Path(save), written_save(Path(save), SaveId(step, attempt_id, 0)), created=0.0)
            lines += (STORED / "finished/328f39a/history/1.jsonl").read_text().splitlines()[1:]
    Path(f"run-{attempt_id}/history").mkdir(parents=True)
    Path(f"run-{attempt_id}/history/1.jsonl").write_text("\n".join(lines))


@pytest.mark.parametrize("earlier", [(), (10,)])
def test_an_earlier_release_that_committed_nothing_is_known_by_its_run_directory(earlier):
    earlier_release("a", 100, *earlier)
    earlier_release("a", 200, 15)
    earlier_release("b", 300, 17)
    shutil.move("run-200", "run-300/attempt-1")
    assert [Attempt(name).step for name in ("new", "a", "b", "a")] == [0, 15, 17, 15]


def test_a_deleted_training_of_an_earlier_release_is_not_resumed():
    earlier_release("a", 100, 10)
    earlier_release("a", 200, 15)
    shutil.rmtree("a")
    assert Attempt("a").step == 0


@pytest.mark.parametrize(("change", "steps"), [(shutil.copytree, [10, 15]), (shutil.move, [15, 0])])
def test_a_copy_from_an_earlier_release_leaves_the_local_checkpoints_to_the_original(change, steps):
    earlier_release("a", 100, 10, 15)
    change("a", "b")
    assert [Attempt(name).step for name in "ba"] == steps

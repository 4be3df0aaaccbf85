"""`perdure checkpoints keep` succeeds only if no deletion can follow."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.daemon.execution import carry_out
from perdure.checkpoint_io.directory.catalog import saving_directory, scan_durable
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format import keep_mark
from perdure.checkpoint_io.format.marks import KEEP
from perdure.checkpoint_io.format.names import DCP_METADATA, saving_name
from perdure.checkpoint_io.storage.commits.marker import delete as marker
from perdure.checkpoint_io.storage.commits.rename import delete as rename
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.checkpoint_io.storage.location import location_of, storage
from perdure.cli.checkpoints import pruning
from perdure.cli.checkpoints.keeping import keep_step
from perdure.cli.checkpoints.listing import read_rows
from perdure.cli.printing import CommandError
from perdure.protocol.checkpoints import Prune, SaveEvent, SaveId, Tier
from perdure.protocol.messages.agent_daemon import Begin

from ...checkpoint_io.sample_checkpoints import written_save
from ..checkpoint_directories import call, objects


class Saves:
    """Checkpoints, and the daemon of a job that uses them."""

    def __init__(self, root, scratch):
        self.root = root
        self._scratch = scratch

    def write(self, step):
        save = SaveId(step, 5, 0)
        order = written_save(self._scratch, save)
        storage(saving_directory(self.root, save)).make()
        for path in (self._scratch / saving_name(save)).iterdir():
            storage(saving_directory(self.root, save) / path.name).write(path.read_bytes())
        return order

    def commit(self, *steps):
        for step in steps:
            commit(self.root, self.write(step), created=1.0)

    def execute(self, order):
        begin = Begin("n0", "127.0.0.1", str(self.root), None, 60.0, None, durable=True)
        return [(report.save.step, report.event) for report in carry_out(order, begin, print, print)]

    def delete(self, step, **fields):
        ((_, event),) = self.execute(Prune(SaveId(step, 5, 0), Tier.DURABLE, **fields))
        return event

    def usable(self):
        return sorted(found.step for found in scan_durable(self.root) if found.usable)


@pytest.fixture(params=["directory", "bucket"])
def saves(request, tmp_path):
    root = tmp_path / "save"
    if request.param == "bucket":
        root = location_of(f"{request.getfixturevalue('s3').url}/run")
    return Saves(root, tmp_path / "scratch")


def test_a_job_deletes_a_checkpoint_only_after_unkeep(saves, capsys):
    saves.commit(10, 20)
    code, out, _ = call(capsys, "keep", 10, "--save", saves.root)
    assert (code, out.partition(":")[0]) == (0, "step 10 is kept")
    assert saves.delete(10) is SaveEvent.KEPT
    kept = (SaveId(10, 5, 0),)
    assert saves.execute(replace(saves.write(30), kept=kept)) == [(30, SaveEvent.COMMITTED)]
    assert saves.usable() == [10, 20, 30]

    assert call(capsys, "unkeep", 10, "--save", saves.root)[0] == 0
    assert saves.execute(replace(saves.write(40), kept=kept)) == [(10, SaveEvent.UNMARKED), (40, SaveEvent.COMMITTED)]
    assert saves.delete(10) is SaveEvent.PRUNED
    assert sorted(found.step for found in scan_durable(saves.root)) == [20, 30, 40]
    code, _, err = call(capsys, "keep", 10, "--save", saves.root)
    assert (code, "step 10 has no committed checkpoint" in err) == (1, True)


def test_a_distrusted_checkpoint_is_marked_as_bad_instead(saves):
    saves.commit(10, 20)
    keep_step(saves.root, 20)
    assert saves.delete(20, is_distrusted=True) is SaveEvent.KEPT
    assert [(found.step, found.bad) for found in scan_durable(saves.root)] == [(20, True), (10, False)]
    assert read_tracker(saves.root) == 10
    with pytest.raises(CommandError, match="not usable"):
        keep_step(saves.root, 20)


def test_the_command_fails_if_the_deletion_has_already_looked_for_the_mark(saves, monkeypatch):
    saves.commit(10, 20)
    has_looked, may_delete = threading.Event(), threading.Event()

    def hold(module, name):
        original = getattr(module, name)

        def held(*args):
            has_looked.set()
            assert may_delete.wait(60)
            return original(*args)

        monkeypatch.setattr(module, name, held)

    hold(marker, "_delete")
    hold(rename, "_delete_without_users_files")
    waiting = keep_mark._await_deletions
    monkeypatch.setattr(keep_mark, "_await_deletions", lambda directory: (may_delete.set(), waiting(directory))[1])
    with ThreadPoolExecutor() as threads:
        deletion = threads.submit(saves.delete, 10)
        assert has_looked.wait(60)
        with pytest.raises(CommandError, match="not marked as kept"):
            keep_step(saves.root, 10)
        assert deletion.result() is SaveEvent.PRUNED
    assert [found.step for found in scan_durable(saves.root)] == [20]


def test_exactly_one_side_of_a_race_wins(tmp_path):
    saves = Saves(tmp_path / "save", tmp_path / "scratch")
    start = threading.Barrier(2, timeout=60)

    def is_kept(step):
        start.wait()
        try:
            return bool(keep_step(saves.root, step))
        except CommandError:
            return False

    with ThreadPoolExecutor() as threads:
        for step in range(1, 41):
            saves.commit(step)
            keeping = threads.submit(is_kept, step)
            start.wait()
            event = saves.delete(step)
            assert keeping.result() == (event is SaveEvent.KEPT) == (step in saves.usable())


def test_the_announcement_of_a_dead_process_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(keep_mark, "OUTCOME_S", 0.0)
    saves = Saves(tmp_path / "save", tmp_path / "scratch")
    saves.commit(10, 20)
    stale = saves.root / "iter_0000010" / "DELETING-0badf00d"
    stale.touch()
    code, _, err = call(capsys, "keep", 10, "--save", saves.root)
    assert (code, f"remove {stale}" in err, stale.with_name(KEEP).exists()) == (1, True, False)
    assert saves.delete(10) is SaveEvent.PRUNED
    assert not list(saves.root.glob("*10*"))


def test_a_checkpoint_of_megatrons_writer_can_be_kept(tmp_path, capsys):
    checkpoint = tmp_path / "iter_0000010"
    checkpoint.mkdir()
    assert call(capsys, "keep", 10, tmp_path)[0] == 1  # it is being written
    (checkpoint / DCP_METADATA).touch()
    assert call(capsys, "keep", 10, tmp_path)[0] == 0
    assert sorted(os.listdir(checkpoint)) == [DCP_METADATA, KEEP]
    assert call(capsys, "unkeep", 10, tmp_path)[0] == 0
    assert os.listdir(checkpoint) == [DCP_METADATA]


def test_prune_spares_a_checkpoint_that_is_marked_after_its_listing(saves):
    saves.commit(10, 20)
    (row,) = pruning.outdated(read_rows(saves.root, None), 1)
    keep_step(saves.root, 10)
    assert "marked as kept" in pruning.delete(row, saves.root)[0]
    assert saves.usable() == [10, 20]


@pytest.mark.parametrize("words", [(), ("--save", "save", "--save-retain-interval", 20)])
def test_prune_spares_the_multiples_of_save_retain_interval(tmp_path, monkeypatch, capsys, words):
    monkeypatch.chdir(tmp_path)
    if not words:
        Path("perdure.toml").write_text('save = "save"\nsave_retain_interval = 20\n')
    saves = Saves(tmp_path / "save", tmp_path / "scratch")
    saves.commit(10, 20, 30, 40, 50)
    assert call(capsys, "prune", "--keep", 1, "--yes", *words)[0] == 0
    assert saves.usable() == [20, 40, 50]


@pytest.mark.parametrize("words", [("./keep",), ("keep/",), ("keep1",), ("list", "keep")], ids=" ".join)
def test_a_directory_whose_name_resembles_an_action_is_listed(tmp_path, monkeypatch, capsys, words):
    monkeypatch.chdir(tmp_path)
    Saves(tmp_path / words[-1], tmp_path / "scratch").commit(10)
    assert [row["step"] for row in objects(capsys, *words)] == [10]

"""The marks of an extra checkpoint, in a directory and in a bucket."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.daemon.execution import carry_out, carry_out_sweep
from perdure.checkpoint_io.daemon.inventory import durable_inventory
from perdure.checkpoint_io.directory import eviction
from perdure.checkpoint_io.directory.catalog import committed_directory, saving_directory
from perdure.checkpoint_io.directory.commit import mark_extra
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import saving_name
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.checkpoint_io.storage.location import location_of, storage
from perdure.cli.checkpoints import exporting, listing, pruning
from perdure.protocol.checkpoints import Prune, SaveId, Sweep, Tier
from perdure.protocol.messages.agent_daemon import Begin

from ..sample_checkpoints import local_save_of, written_save

BESIDE_INTERVAL = {"extra_kind": "final_copy"}
STORED_MARKS = Path(__file__).parents[2] / "stored/extra-marks-1"
BESIDE_SCRIPT = {"extra_kind": "final_copy", "is_resume_only": True}


class Home:
    def __init__(self, root, scratch):
        self.root = root
        self.scratch = scratch
        self.begin = Begin("n0", "", str(root), None, 20.0, None, True)

    def write(self, save):
        order = written_save(self.scratch, save, 1)
        directory = saving_directory(self.root, save)
        storage(directory).make()
        for path in (self.scratch / saving_name(save)).iterdir():
            storage(directory / path.name).write(path.read_bytes())
        return order

    def do(self, order):
        return carry_out(order, self.begin, print, pytest.fail)[0]

    def commit(self, step, attempt_id=1, **marks):
        save = SaveId(step, attempt_id, 0)
        self.do(replace(self.write(save), **marks))
        return save

    def extras(self):
        return sorted(report.save.step for report in durable_inventory(self.begin).reports if report.is_extra)

    def defaults(self, local=None):
        """Return the steps of the tracker file and of an export."""
        row = exporting.newest_row(exporting.default_rows(listing.read_rows(self.root, local)))
        return read_tracker(self.root), row and row.step


@pytest.fixture(params=["directory", pytest.param("bucket", marks=pytest.mark.netns)])
def home(request, tmp_path):
    if request.param == "bucket":
        return Home(location_of(f"{request.getfixturevalue('s3').url}/run"), tmp_path)
    return Home(tmp_path / "save", tmp_path)


def test_the_defaults_stay_at_the_scripts_checkpoint_if_there_is_one(home):
    for step in (2, 4):
        home.commit(step, **BESIDE_SCRIPT)
        assert home.defaults() == (step, step)
    best = home.commit(7)
    copy = home.commit(20, **BESIDE_SCRIPT)
    home.commit(32, 2, **BESIDE_SCRIPT)
    local_save_of(home.scratch / "local", "n0", copy, [0], 1)
    assert home.defaults(home.scratch / "local") == (7, 7)
    assert home.extras() == [2, 4, 20, 32]
    assert eviction._newest_step(home.root) == 32
    assert [row.step for row in pruning.outdated(listing.read_rows(home.root, None), 1)] == [2, 4, 20]
    directory = committed_directory(home.root, copy)
    for name in ("EXTRA", "RESUME_ONLY"):
        assert (directory / name).read_bytes() == (STORED_MARKS / name).read_bytes()

    home.do(Prune(best, Tier.DURABLE))
    assert home.defaults() == (32, 32)


def test_beside_an_interval_the_defaults_move_to_the_extra(home):
    home.commit(10)
    home.commit(18, **BESIDE_INTERVAL)
    assert (home.defaults(), home.extras()) == ((18, 18), [18])


def test_an_adopted_checkpoint_loses_its_marks(home):
    home.commit(7)
    adopted = home.commit(20, **BESIDE_SCRIPT)
    carry_out_sweep(Sweep(1, Tier.DURABLE, adopted=(adopted,)), home.begin)
    assert (home.defaults(), home.extras()) == ((20, 20), [])


@pytest.mark.parametrize("home", ["directory"], indirect=True)
class TestInDirectory:
    def test_a_commit_that_a_later_job_completes_keeps_its_marks(self, home):
        home.commit(7)
        order = home.write(SaveId(20, 1, 0))
        mark_extra(home.root, order.save, "final_copy", is_resume_only=True)
        assert home.do(order).is_extra
        assert home.defaults() == (7, 7)

    def test_an_abandoned_checkpoint_of_the_script_does_not_count(self, home):
        home.commit(30)
        home.commit(20, 2, **BESIDE_SCRIPT)
        assert home.defaults() == (20, 20)

    @pytest.mark.parametrize(("damaged", "exported"), [(20, 7), (7, None)])
    def test_damage_never_makes_an_export_take_the_extra(self, home, damaged, exported):
        saves = {7: home.commit(7), 20: home.commit(20, **BESIDE_SCRIPT)}
        mark_bad(committed_directory(home.root, saves[damaged]), "a flipped bit")
        assert home.defaults()[1] == exported

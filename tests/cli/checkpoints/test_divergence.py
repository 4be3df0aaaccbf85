"""`prune` and `export` follow a divergence in the training's record."""

import pytest

from perdure.checkpoint_io.directory.training_file import IN_HOME, write_training
from perdure.cli.checkpoints.checkpoints_command import TierDirectories, checkpoint_to_export
from perdure.cli.printing import CommandError
from perdure.protocol.divergence import Divergence, LossState
from perdure.protocol.training import TrainingRecord

from ...mentions import Mentions
from ..checkpoint_directories import call, objects, published


def trained(save, bad_step, function=0):
    for step in (10, 20, 30, 40, 50):
        published(save, step)
    divergences = (Divergence(function, bad_step, LossState.DIVERGED),) if bad_step else ()
    write_training(save / IN_HOME, TrainingRecord(77, divergences=divergences), had_checkpoint=True)


@pytest.mark.parametrize(
    ("bad_step", "function", "left"),
    [(25, 0, [20, 50]), (21, 0, [10, 50]), (5, 0, [50]), (55, 0, [50]), (25, 1, [50]), (None, 0, [50])],
)
def test_prune_keeps_the_last_good_checkpoint(tmp_path, capsys, bad_step, function, left):
    trained(tmp_path, bad_step, function)
    assert call(capsys, "prune", "--save", tmp_path, "--keep", 1, "--yes")[0] == 0
    assert [row["step"] for row in objects(capsys, "--save", tmp_path)] == left


@pytest.mark.parametrize(("bad_step", "advice"), [(25, "--step 20"), (51, "--step 40"), (5, "--step 50")])
def test_export_refuses_a_later_checkpoint_unless_it_is_named(tmp_path, bad_step, advice):
    trained(tmp_path, bad_step)
    with pytest.raises(CommandError) as refusal:
        checkpoint_to_export(None, TierDirectories(tmp_path, None))
    assert str(refusal.value) == Mentions(f"step {bad_step}", advice)
    with checkpoint_to_export(50, TierDirectories(tmp_path, None)) as (directory, _):
        assert directory.name == "iter_0000050"


@pytest.mark.parametrize("bad_step", [None, 55])
def test_export_takes_the_newest_checkpoint_if_that_is_good(tmp_path, bad_step):
    trained(tmp_path, bad_step)
    with checkpoint_to_export(None, TierDirectories(tmp_path, None)) as (directory, _):
        assert directory.name == "iter_0000050"

"""Retention spares the checkpoint that an array element has inherited from a killed sibling with other arguments."""

from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.training_file import read_training, write_training
from perdure.protocol.checkpoints import SaveEvent, SaveId, Tier

from .....mentions import Mentions
from ..chains import Element


def following(record, element, arguments, saves):
    core = Element(element, record, arguments, most_recent_k=1)
    core.inventory["n0"] = [core.found(save.step, save.attempt_id) for save in saves]
    return core.open()


def stored(record, path: Path):
    write_training(path, record, had_checkpoint=True)
    return read_training(path).training


@pytest.mark.parametrize(("arguments", "deleted"), [("--lr 2", [2, 6]), ("--lr 1", [2, 4, 6])])
def test_only_other_arguments_exempt_the_checkpoint(arguments, deleted):
    killed = Element("80_1%1", None).open()
    saves = [killed.published(2), killed.published(4)]
    core = following(killed.record, "80_2%1", arguments, saves)
    core.published(6)
    core.published(8)
    assert sorted(core.pruned("n0", Tier.DURABLE)) == deleted


@pytest.mark.parametrize(("arguments", "deleted"), [("--lr 2", [6, 8]), ("--lr 3", [8])])
def test_the_exemption_holds_in_later_jobs(tmp_path, arguments, deleted):
    first = Element("80_1%1", None).open()
    saves = [first.published(4)]
    second = following(first.record, "80_2%1", "--lr 2", saves)
    assert second.warnings == [Mentions("step 4 is exempt")]
    saves.append(second.published(6))
    third = following(stored(second.record, tmp_path / "record"), "80_3%1", arguments, saves)
    third.published(8)
    third.published(10)
    assert sorted(third.pruned("n0", Tier.DURABLE)) == deleted


def test_a_job_without_save_keeps_the_local_checkpoint():
    knobs = {"save": None, "non_persistent_local_ckpt_dir": "/local"}
    killed = Element("80_1%1", None, **knobs).open()
    save = SaveId(4, killed.state.attempt_id, 0)
    core = Element("80_2%1", killed.record, "--lr 2", **knobs)
    for rank, (agent, node) in enumerate(core.nodes.items()):
        core.inventory[agent] = [killed.save_report(save, SaveEvent.WRITTEN, Tier.LOCAL, rank, node)]
    assert core.open().warnings == [Mentions("step 4 is exempt")]
    for step in (6, 8, 10):
        core.written(step, Tier.LOCAL)
    assert core.pruned("n0", Tier.LOCAL) == [6]

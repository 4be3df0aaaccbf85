"""Silent data corruption: a bit flips in one rank's parameter, without an error or a visible change in the loss."""

from collections.abc import Callable
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.catalog import scan_durable

from ..harness import Job

KNOBS = {"save_interval": 3, "on_busy": "wait", "replica_check_interval": 3, "respawn": False}

HEAD = "import trainer_kit\nfrom replicas_kit import train\n"
"""trainer_kit is imported first, because its garbage collector settings speed up importing torch."""


@pytest.mark.loses_work("suspect_state")
def test_a_flipped_bit_is_rolled_back_to_identical_weights(launch: Callable[..., Job], tmp_path: Path) -> None:
    job = launch("train(flips=False)\ntrain(flips=True)", head=HEAD, save=str(tmp_path / "save"), **KNOBS)
    for step in (6, 9):
        job.wait_for(lambda step=step: any(line["step"] == step for line in job.log("checkpoint")), f"save {step}")
    job.set_flag("published")
    assert job.wait_end() == 0
    (reported,) = job.log("replicas")
    assert (reported["rank"], reported["parameter"], reported["verdict"]) == (1, "module.1.weight", "transient")
    assert [each.more["resumed"] for each in job.events("entered", rank=0)] == [0, 0, 3]
    clean, mended = ({each.rank: each.more["weights"] for each in job.events("trained", round=r)} for r in (0, 2))
    assert clean.keys() == {0, 1, 2}
    assert clean == mended, "the weights must be bit-identical"
    certified = [each.step for each in scan_durable(tmp_path / "save") if each.certified]
    assert certified == [6, 3]

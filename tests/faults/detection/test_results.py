"""Silent data corruption that is transient, specific to a device, or reproducible. The job diagnoses each case."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ..harness import Job

TRAINER = """
train(lambda round, step, runs: False)
train(lambda round, step, runs: round.rank == 1 and ((step, runs) == (3, 1) or (step == 5 and SLOT == "n1/0")))
train(lambda round, step, runs: round.rank == 0 and step == 7, megatron=True)
"""
"""Three runs: clean; with a transient and a persistent fault; and with bad data in a Megatron-style loop."""

FLIPS = """
train(lambda round, step, runs: False)
def is_wrong(round, step, runs):
    return round.rank == 1 and ((step, runs) == (4, 2) or (step == 8 and SLOT == "n1/0"))
train(is_wrong, flip=True)
"""

HEAD = "import trainer_kit\nfrom results_kit import SLOT, train\n"
"""trainer_kit is imported first, because its garbage collector settings speed up importing torch."""


@pytest.mark.release
@pytest.mark.loses_work("suspect_state")
def test_each_corrupt_result_is_diagnosed(launch: Callable[..., Job]) -> None:
    job = launch(TRAINER, head=HEAD, nproc=1, nodes=("n0", "n1", "n2", "n3"), active_world_size=2, respawn=False)
    assert job.wait_end() == 17
    assert "step 7" in job.reason()
    clean, mended = ({each.rank: each.more["weights"] for each in job.events("trained", round=r)} for r in (0, 2))
    assert clean.keys() == {0, 1}
    assert clean == mended, "the weights must be bit-identical"
    reported = [(line["step"], line["verdict"], line["slot"]) for line in job.log("result") if line["check"] == "loss"]
    assert reported == [
        (3, "transient", "n1/0"),
        (5, "needs another device", "n1/0"),
        (5, "persistent", "n2/0"),
        (7, "needs another device", "n0/0"),
        (7, "correct", "n3/0"),
    ]
    (beside,) = (line for line in job.log("result") if line["check"] != "loss")
    assert (beside["step"], beside["verdict"]) == (7, "inconclusive"), "a non-fatal check must not resume training"
    assert all(line["level"] == "debug" for line in job.log("fault")), "the diagnosis replaces the fault lines"
    assert len(job.events("entered", round=4)) == 2


@pytest.mark.smoke
@pytest.mark.loses_work("suspect_state")
def test_a_flipped_bit_of_a_gradient_is_found_by_replay(launch: Callable[..., Job]) -> None:
    """DDP has reduced the corrupt gradient into all ranks, but the log names the rank that computed it."""
    job = launch(
        FLIPS, head=HEAD, nproc=1, nodes=("n0", "n1", "n2"), active_world_size=2, respawn=False, replay_every=4
    )
    assert job.wait_end() == 0
    clean, mended = ({each.rank: each.more["weights"] for each in job.events("trained", round=r)} for r in (0, 2))
    assert clean.keys() == {0, 1}
    assert clean == mended, "the weights must be bit-identical"
    reported = [(line["step"], line["verdict"], line["slot"]) for line in job.log("result")]
    assert reported == [(4, "transient", "n1/0"), (8, "needs another device", "n1/0"), (8, "persistent", "n2/0")]
    assert "not reproducible (gradient of module.0.weight)" in job.log("result")[0]["text"]


@pytest.mark.loses_work("suspect_state")
def test_a_differing_learning_rate_and_repeated_samples_are_detected(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    source = """
    import torch, torch.distributed as dist

    @perdure.resilient
    def train(round):
        dist.init_process_group("gloo")
        state = {"seen": perdure.SeenSamples()}
        start = round.checkpointer.restore(state) or 0
        data = iter(range(round.rank, 100, 2))
        for step in range(start + 1, 9):
            for batches in round.replayable(step, data, torch.nn.Module()):
                state["seen"].add([next(batches)])
                round.validate("lr", 0.2 if (round.rank, step) == (1, 4) else 0.1, same=True)
            if step == 3:
                round.checkpointer.save(step, state)
                wait_flag("published")

    train()
    """
    job = launch(source, nproc=2, respawn=False, save=str(tmp_path / "save"))
    job.wait_log("checkpoint")
    job.set_flag("published")
    assert job.wait_end() == 97
    assert job.wait_log("fault", "step 4 has lr 0.2 here, but lr 0.1 on 1 rank")["rank"] == 1
    assert "is repeated after the restore" in job.reason()

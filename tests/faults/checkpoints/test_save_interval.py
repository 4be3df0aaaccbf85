"""With `save_interval=auto`, the job derives the interval from its measurements."""

import re
from collections.abc import Callable
from pathlib import Path

from ..harness import Job
from ..saving_jobs import QUIET, verified

SOURCE = """
from saving_kit import train_and_save

def fault(round, step):
    if round.index == 0 and has_flag("fault"):
        raise ValueError("on purpose")

train_and_save(fault, due=True)
"""


def saved(job: Job, round: int) -> list[list[int]]:
    """Return the steps that each rank saved in `round`."""
    reported = [each for each in job.events("saved") if each.round == round]
    return [[each.more["step"] for each in reported if each.rank == rank] for rank in range(2)]


def changes(job: Job) -> list[tuple[str, str]]:
    """Return the old and the new interval of each logged change."""
    logged = "\n".join(line["text"] for line in job.log())
    return re.findall(r"save_interval: (\d+) -> (\d+) steps, because a checkpoint is written in", logged)


def wait_saved(job: Job, round: int, count: int) -> None:
    job.wait_for(lambda: min(map(len, saved(job, round))) >= count, f"{count} saves of round {round}")


def test_ranks_save_the_same_steps_at_measured_intervals(launch: Callable[..., Job], tmp_path: Path) -> None:
    knobs = {"save": tmp_path / "saves", "save_interval": "auto", "most_recent_k": 3, "respawn": False}
    job = launch(SOURCE, nproc=2, env=QUIET, **knobs)
    wait_saved(job, 0, 4)
    job.wait_for(lambda: bool(changes(job)), "a change of the interval")
    job.set_flag("fault")
    wait_saved(job, 1, 2)
    assert job.finish() == 0
    for round in (0, 1):
        first, second = saved(job, round)
        both = min(len(first), len(second))
        assert first[:both] == second[:both]
    assert changes(job)[0][0] == "10"
    verified(tmp_path / "saves")

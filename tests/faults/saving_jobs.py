"""Runs jobs with the trainer of saving_kit.py, and checks their checkpoints."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..warm import run_warm
from .harness import PERDURE, Event, Job

INTERVAL = 10
SOURCE = "from saving_kit import train_and_save\n"
KIT: dict[str, object] = {
    "nproc": 2,
    "save_interval": INTERVAL,
    "on_busy": "wait",
    "respawn": False,
    "min_world_size": 1,
}
"""Respawn is off because most of these jobs lose no rank, which saves importing torch for a replacement."""
QUIET = {"PYTHONWARNINGS": "ignore", "RES_OPTIONS": "use-vc"}
LONG_S = 180.0


def train(launch: Callable[..., Job], folder: Path, source: str = "train_and_save()", **options: Any) -> Job:
    env = {**QUIET, **options.pop("env", {})}
    return launch(SOURCE + source, **{**KIT, "save": str(folder), "env": env, **options})


def resumes(job: Job) -> dict[int, list[Event]]:
    """Return the `resumed` events by round."""
    found: dict[int, list[Event]] = {}
    for each in job.events("resumed"):
        found.setdefault(each.round, []).append(each)
    return found


def newest_saved(job: Job, before_round: int) -> int:
    """Return the newest step that all ranks of one round before `before_round` passed to their writers."""
    ranks: dict[tuple[int, int], set[int]] = {}
    for each in job.events("saved"):
        if each.round < before_round:
            ranks.setdefault((each.round, each.more["step"]), set()).add(each.rank)
    return max((step for (_, step), who in ranks.items() if len(who) == 2), default=0)


def assert_good(job: Job) -> None:
    """Assert that in each round all ranks restored the same step, bit-exact and at most one interval old."""
    for index, reported in resumes(job).items():
        assert len({each.more["step"] for each in reported}) == 1, reported
        assert [each.more["wrong"] for each in reported] == [""] * len(reported)
        assert reported[0].more["step"] >= newest_saved(job, index) - INTERVAL, (index, reported)


def verified(folder: Path) -> None:
    done = run_warm([PERDURE, "checkpoints", "--save", folder, "verify"], torch=False)
    assert done.returncode == 0, done.stdout + done.stderr


def wait_committed(job: Job, folder: Path, step: int, deadline_s: float = LONG_S) -> None:
    job.wait_for(lambda: (folder / f"iter_{step:07d}").exists(), f"step {step} to be published", deadline_s)


def wait_reached(job: Job, folder: Path, step: int) -> None:
    """Wait for the commit of `step` or a later one, because pruning may delete a step between two polls."""

    def reached() -> bool:
        return any(int(each.name[5:]) >= step for each in folder.glob("iter_???????"))

    job.wait_for(reached, f"step {step} or a later one to be published", LONG_S)

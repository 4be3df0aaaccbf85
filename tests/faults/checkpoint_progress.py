"""Observes the checkpoints and writer processes of a real job."""

import os
from pathlib import Path

from perdure.checkpoint_io.directory.claim import CLAIM
from perdure.checkpoint_io.directory.fence import FENCE

from .harness import Job
from .processes import command_of, descendants_of
from .saving_jobs import LONG_S, newest_saved, verified


def published(folder: Path) -> list[int]:
    """Return the committed steps."""
    return sorted(int(each.name[5:]) for each in folder.glob("iter_*") if "." not in each.name)


def wait_next(job: Job, folder: Path, *, after: int | None = None) -> int:
    """Wait for the commit of a step greater than `after` (default: the newest committed step). Return it."""
    since = max(published(folder), default=0) if after is None else after
    return job.wait_for(lambda: max(published(folder), default=0) > since and max(published(folder)), "a new step")


def unfinished(folder: Path) -> list[str]:
    """Return all files and directories other than committed checkpoints, the tracker file and claims."""
    whole = {"latest_checkpointed_iteration.txt", *(f"iter_{step:07d}" for step in published(folder))}
    strange = [
        name
        for name in os.listdir(folder)
        if name not in whole
        and name != "filler"
        and not name.startswith((CLAIM, FENCE))
        and ".perdure-training." not in name
    ]
    for name in whole & set(os.listdir(folder)):
        if name.startswith("iter_"):
            strange += [
                f"{name}/{each}" for each in os.listdir(folder / name) if each.endswith(".tmp") or ".new-" in each
            ]
    return strange


def writer_of(job: Job, rank: int) -> int:
    """Return the pid of the writer of `rank` in the newest round."""
    owner = job.rounds()[max(job.rounds())][rank].pid
    found = [pid for pid in descendants_of(owner) if "checkpoint_io.writer." in command_of(pid)]
    assert len(found) == 1, found
    return found[0]


def assert_no_restart(job: Job) -> None:
    """Assert that the job never restarted."""
    assert list(job.rounds()) == [0], "training was restarted"


def finished(job: Job, folder: Path) -> None:
    """Finish the job. Assert that it succeeds, commits its last step and leaves nothing incomplete."""
    assert job.finish(LONG_S) == 0
    last = newest_saved(job, 1 << 30)  # one rank may have been released a step after the others
    assert max(published(folder)) == last, (published(folder), last)
    assert [name for name in unfinished(folder) if not is_later(name, last)] == []
    verified(folder)


def is_later(name: str, step: int) -> bool:
    """Whether `name` is an incomplete checkpoint of a step later than `step`."""
    return name.startswith("saving_") and int(name.removeprefix("saving_").partition(".")[0]) > step

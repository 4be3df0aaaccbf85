"""Planned restarts: `perdure drain`, `reload` and `stop` on a running job lose no step."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ..harness import Job
from ..operator_commands import ask
from ..processes import lives

TRAINER = """
from saving_kit import train_and_save

restored = []

def announce(round, step):
    if step == restored[-1] + 2:  # the rank has called `due`
        emit("trains", round)

train_and_save(announce, on_restored=lambda round, step: restored.append(step), due=True)
"""
"""Calls `due` in every step, but never `should_stop`."""


def resumed_after(job: Job, index: int) -> int:
    """Return the step that round `index` restored, and assert that it is the last step the previous round saved."""
    job.wait_for(lambda: len(job.events("resumed", round=index)) == 2, f"round {index}")
    (step,) = {each.more["step"] for each in job.events("resumed", round=index)}
    assert step == max(each.more["step"] for each in job.events("saved", round=index - 1))
    assert not any(each.more["wrong"] for each in job.events("resumed", round=index))
    return step


@pytest.mark.smoke
def test_a_job_is_drained_reloaded_and_stopped_without_losing_a_step(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    job = launch(TRAINER, nproc=3, active_world_size=2, save=tmp_path / "saves", save_interval=1000, preempt_time=60)
    first = job.wait_round(0, "trains")
    ask(job, "drain", "1")
    drained = resumed_after(job, 1)
    second = job.wait_round(1, "trains")
    job.wait_for(lambda: not lives(first[1].key), "the end of the drained rank's process")
    assert second[0].key == first[0].key
    ask(job, "reload")
    renewed = resumed_after(job, 2)
    third = job.wait_round(2, "trains")
    assert not {each.key for each in third.values()} & {each.key for each in second.values()}
    job.wait_log("running", "perdure reload")
    ask(job, "stop", "--requeue")
    assert job.wait_end() == 75
    assert 0 < drained <= renewed
    last = max(each.more["step"] for each in job.events("saved", round=2))
    assert (tmp_path / "saves" / f"iter_{last:07d}" / ".metadata").exists()
    assert job.log("fault") == []
    job.assert_rounds(3)

"""An attempt that srun has killed counts as a retry of the next one."""

import io

import msgspec
import pytest

from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.journal.counts import encode_counts, past_of
from perdure.controller.journal.journal import Journal
from perdure.controller.journal.run_directory import RunDirectory, attempt_number
from perdure.controller.log.logbook import Logbook
from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ..core.harness import RANK, CoreHarness


def run_attempts(path, saved_steps, *, limit=2, verdict=None, is_killed=True):
    """End an attempt after each of the framework's checkpoints. Return the attempt that follows, or has refused."""
    run = RunDirectory(path)
    settings = msgspec.structs.replace(RANK, num_job_retries_on_failure=limit)
    core = CoreHarness((2,), settings, past=AttemptCarryover()).form()
    for number, step in enumerate(saved_steps, 1):
        assert core.state.round.assignments, f"attempt {number} has not trained"
        core.state.script.framework_function, core.state.script.framework_step = 0, step
        Journal.open(run.journal, "llama", number).close()
        run.counts.write_bytes(encode_counts(core.state))
        (path / "step").mkdir()
        if is_killed:
            (path / "step" / "killed").touch()
        if verdict is not None:
            run.write_exit_status(verdict, "SIGTERM from the batch script")
        attempt_number(run, {"SLURM_RESTART_COUNT": str(number)}.get)
        logbook = Logbook(path, "llama", "host", io.StringIO())
        core = CoreHarness((2,), settings, past=past_of(run, logbook))
        core.attach()
        core.reach_barrier(*core.states)
        logbook.close()
    return core


@pytest.mark.parametrize("verdict", [None, ExitCode.TERMINATED])
def test_kills_without_progress_end_the_job_before_it_trains_again(tmp_path, verdict):
    core = run_attempts(tmp_path, [5, 5, 5], verdict=verdict)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("killed", "2 times", "num_job_retries_on_failure=2"))
    assert not core.state.round.assignments


@pytest.mark.parametrize(
    ("steps", "options", "retries"),
    [([5, 5, 6, 6], {}, 2), ([-1] * 5, {"limit": None}, 5), ([5] * 5, {"is_killed": False}, 0)],
)
def test_progress_resets_the_count_and_slurms_own_requeue_is_no_retry(tmp_path, steps, options, retries):
    core = run_attempts(tmp_path, steps, **options)
    assert core.state.round.assignments
    assert core.state.past.retries == retries

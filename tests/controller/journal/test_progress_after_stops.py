"""A stop completes no resilient function, so the steps of later attempts still count as progress."""

import io
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.budget import LONG_ROUND_S
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.core.state.suspect_nodes import Exclusion
from perdure.controller.journal.counts import encode_counts, past_of
from perdure.controller.journal.journal import Journal
from perdure.controller.journal.run_directory import RunDirectory, attempt_number
from perdure.controller.log.logbook import Logbook
from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.run_files.verdict import JobEnd
from perdure.protocol.run_files.versions import encode_readable

from ..core.harness import RANK, CoreHarness
from ..core.harness_with_saves import SavingHarness

SETTINGS = replace(RANK, num_job_retries_on_failure=2, num_in_job_restarts=0)
"""Each fault ends an attempt."""
REQUEUE = ExitCode.REQUEUE
SPENT = ExitCode.BUDGET_SPENT


class Attempts:
    """The attempts of one job, which pass their counts on through the run directory."""

    def __init__(self, path, settings=SETTINGS):
        self.run = RunDirectory(path)
        self.settings = settings
        self.number = 1
        self.past = AttemptCarryover()

    def begin(self, function=0):
        core = CoreHarness((2,), self.settings, past=self.past).form()
        for _ in range(function):
            SavingHarness.next_function(core)
        return core

    def requeue(self, counts, *, is_killed=False, safe_step=-1, code=REQUEUE):
        run = self.run
        Journal.open(run.journal, "llama", self.number).close()
        run.counts.write_bytes(counts)
        if is_killed:
            (run.path / "step").mkdir()
            (run.path / "step" / "killed").touch()
        run.write_file(run.verdict, encode_readable(JobEnd(code, "", "", 0.0, safe_step)))
        attempt_number(run, {"SLURM_RESTART_COUNT": str(self.number)}.get)
        self.number += 1
        logbook = Logbook(run.path, "llama", "host", io.StringIO())
        self.past = replace(past_of(run, logbook), edition=None)  # see test_editions.py
        logbook.close()

    def stop(self, how, step, *, function=0, worked_s=0.0):
        core = self.begin(function)
        core.report("n0/0", step=step)
        core.now += worked_s
        how(core)
        self.requeue(encode_counts(core.state))

    def fail(self, *steps, function=0):
        """Run an attempt for each step, which fails after it. Return the exit codes."""
        codes = []
        for step in steps:
            core = self.begin(function)
            core.report("n0/0", step=step)
            core.fault("n0/0")
            core.settle()
            codes.append(core.ending[0])
            self.requeue(encode_counts(core.state))
        return codes

    def inherit_from_0_9(self, past, framework_saved=(-1, -1), **end):
        counts = {"past": past, "version": 1, "framework_saved": framework_saved}
        self.requeue(json.dumps(counts).encode(), **end)


@pytest.fixture
def attempts(tmp_path):
    return Attempts(tmp_path)


def progress_of(core):
    """Return the job's history without its edition and the facts about its checkpoints."""
    return replace(core.state.past, stop_s=0.0, is_measured=False, edition=None, committed=None)


def by_request(core):
    core.stop(REQUEUE, "SIGUSR1")
    core.returns(*core.assigned, left=True)


def by_request_after_the_return(core):
    core.returns(*core.assigned)
    core.stop(REQUEUE, "SIGUSR1")


def by_exits_on_the_signal(core):
    core.stop(REQUEUE, "SIGUSR1")
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.RETURNED, exit_code=143)


def by_exit_interval(core):
    core.returns(*core.assigned, exit_step=100)


def by_the_frameworks_own_limit(core):
    core.do(TrainingPhase(core.index, has_ended=True))
    core.returns(*core.assigned)


def by_the_scripts_own_exit(core):
    core.gone("n0/0", REQUEUE)


def by_the_scripts_own_exit_after_the_return(core):
    core.returns(*core.assigned)
    core.gone("n0/0", REQUEUE)


STOPS = [
    by_request,
    by_request_after_the_return,
    by_exits_on_the_signal,
    by_exit_interval,
    by_the_scripts_own_exit,
    by_the_scripts_own_exit_after_the_return,
]


@pytest.mark.parametrize("function", [0, 1])
@pytest.mark.parametrize("how", [*STOPS, by_the_frameworks_own_limit])
def test_steps_after_a_stop_are_progress(attempts, how, function):
    attempts.stop(how, 100, function=function)
    assert attempts.past == AttemptCarryover(function=function, step=100)
    assert attempts.fail(200, 300, 400, 400, 400, function=function) == [REQUEUE] * 4 + [SPENT]


@pytest.mark.parametrize("how", STOPS)
def test_a_stop_without_a_new_step_keeps_all_counts(attempts, how):
    exclusion = Exclusion("n9", ("n9/0",), (0,), "an error", 2, (0, 101))
    attempts.past = before = AttemptCarryover(retries=2, step=100, carried_restarts=3, exclusions=(exclusion,))
    attempts.stop(how, 100)
    assert attempts.past == before
    attempts.stop(how, 102)
    assert attempts.past == AttemptCarryover(step=102)


@pytest.mark.parametrize("how", STOPS)
@pytest.mark.parametrize(("worked_s", "count"), [(LONG_ROUND_S, 0), (1.0, 2)])
def test_a_long_round_before_a_stop_is_progress_of_a_script_without_steps(attempts, how, worked_s, count):
    attempts.past = AttemptCarryover(retries=2, carried_restarts=2)
    attempts.stop(how, -1, worked_s=worked_s)
    assert attempts.past == AttemptCarryover(retries=count, carried_restarts=count)


@pytest.mark.parametrize("is_from_0_9", [False, True])
def test_steps_after_a_stop_reset_the_restarts(tmp_path, is_from_0_9):
    attempts = Attempts(tmp_path, replace(SETTINGS, num_in_job_restarts=1))
    if is_from_0_9:
        attempts.inherit_from_0_9({"function": 1}, safe_step=100)
    else:
        attempts.stop(by_request, 100)
    core = attempts.begin()
    for step, slot in [(200, "n0/0"), (300, "n0/1"), (400, "n0/0")]:
        core.report(slot, step=step)
        core.fault(slot)
        core.settle()
    assert (core.index, core.state.budget.restarts) == (3, 1)


def test_a_checkpoint_after_the_return_belongs_to_the_function_that_has_returned():
    core = SavingHarness((2,), replace(SETTINGS, save="/save")).open()
    by_request(core)
    core.published(100)
    assert progress_of(core) == AttemptCarryover(step=100)


def test_the_last_checkpoint_of_a_function_does_not_hide_the_steps_of_the_next():
    core = SavingHarness((2,), replace(SETTINGS, save="/save")).open()
    core.returns(*core.assigned)
    core.published(100)
    core.next_function()
    core.report("n0/0", step=5)
    assert progress_of(core) == AttemptCarryover(function=1, step=5)


def test_kills_after_a_stop_are_counted_from_the_frameworks_checkpoints(attempts):
    attempts.stop(by_request, 100)
    counts = []
    for step in (200, 300, 300, 400):
        core = attempts.begin()
        core.state.script.framework_function = 0
        core.state.script.framework_step = step
        attempts.requeue(encode_counts(core.state), is_killed=True)
        counts.append(attempts.past.retries)
    assert counts == [1, 1, 2, 1]


def test_steps_of_a_function_that_has_been_completed_are_no_progress(attempts):
    assert attempts.fail(-1, function=1) == [REQUEUE]
    attempts.stop(by_request, 100)
    assert attempts.fail(200, 300) == [REQUEUE, SPENT]


# ---- counts that 0.9.0 has left -----------------------------------------------------------------------------------

AFTER_STEP_100 = [
    pytest.param({}, {"safe_step": 100}, id="checkpoint"),
    pytest.param({"step": 100}, {}, id="late checkpoint"),
    pytest.param({}, {"framework_saved": (0, 100)}, id="framework's checkpoint"),
    pytest.param({"failed_at": 100}, {"safe_step": 90}, id="failure"),
]


@pytest.mark.parametrize(("past", "rest"), AFTER_STEP_100)
def test_steps_after_a_stop_of_0_9_are_progress(attempts, past, rest):
    attempts.inherit_from_0_9({"function": 1, "retries": 2, **past}, **rest)
    assert attempts.fail(101, 102, 103, 103, 103) == [REQUEUE] * 4 + [SPENT]


@pytest.mark.parametrize(("past", "rest"), AFTER_STEP_100)
def test_known_steps_after_a_stop_of_0_9_are_no_progress(attempts, past, rest):
    attempts.inherit_from_0_9({"function": 1, "retries": 1, **past}, **rest)
    assert attempts.fail(100, 100, 100) == [REQUEUE, REQUEUE, SPENT]


def test_a_stop_of_0_9_is_recognized_after_an_attempt_without_steps(attempts):
    attempts.inherit_from_0_9({"function": 1}, safe_step=100)
    assert attempts.fail(-1, -1, 101) == [REQUEUE] * 3


def test_the_stored_sample_keeps_the_step_of_the_stop(attempts):
    attempts.requeue((Path(__file__).parents[2] / "stored" / "retries-1.json").read_bytes())
    assert attempts.past == AttemptCarryover(step=100)


@pytest.mark.parametrize("step", [-1, 5])
def test_the_count_of_a_second_function_of_0_9_is_reset_only_once(attempts, step):
    attempts.inherit_from_0_9({"function": 1, "step": step, "retries": 2})
    assert attempts.fail(step, step, function=1) == [REQUEUE, REQUEUE]
    assert attempts.fail(200) == [SPENT]


def test_the_first_function_of_0_9_keeps_its_count(attempts):
    attempts.inherit_from_0_9({"step": 100, "retries": 2})
    assert attempts.fail(100) == [SPENT]


def test_an_attempt_of_0_9_that_was_killed_after_a_stop_does_not_end_the_training(attempts):
    attempts.inherit_from_0_9({"function": 1, "retries": 2}, is_killed=True)
    assert attempts.past.was_killed
    assert attempts.fail(200) == [REQUEUE]


def test_sigterm_passes_on_only_what_is_known_of_stops(attempts):
    kept = AttemptCarryover(stop_s=90.0, is_measured=True, unfinished_stop_s=200.0, unstored_stops=1)
    attempts.past = replace(kept, retries=1)
    attempts.requeue(encode_counts(attempts.begin().state), code=143)
    assert attempts.past == kept

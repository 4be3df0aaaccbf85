"""The ranks' comparisons give one result for each resume, and the training remembers the bad ones."""

from unittest.mock import sentinel

import msgspec
import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.results.resume_checks import note_corruption
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import ReplicasCompared
from perdure.controller.core.state.phase import JobPhase, Timer
from perdure.controller.core.state.replicas import ReplicaMismatch
from perdure.protocol.control.script_requests import FrameworkCheckpoint, TrainingPhase
from perdure.protocol.exactness import Exactness
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.rescue import RescueOffer
from perdure.protocol.reports.resume_check import Comparison, Evidence, ResumeCheck
from perdure.protocol.training import TrainingRecord

from .....mentions import Mentions
from ...harness import last_line
from ...harness_with_operator import OperatedHarness
from ...harness_with_saves import DURABLE

LOST_HOOK = {"doubt": "model.hook has changed", "refusal": "register the hook in the set-up"}
EVIDENCE = {
    "other_rates": {"other_rate": "0.2 instead of 0.1"},
    "other_loss": {"is_far": True, "loss": 7.0},
    "other_random": {"has_other_inputs": True},
    "other_batch": {"has_other_inputs": True},
}


class Resumed(OperatedHarness):
    """Two ranks that have resumed from step 10 after a fault."""

    def __init__(self, **knobs):
        super().__init__(**knobs)
        self.open()
        self.published(10)
        self.restart()

    def compare(self, rank, comparison, count=1, *, resumed_step=10, found=None, **fields):
        """found: the fields of the evidence, if they are not the usual ones for that comparison."""
        kind = Comparison[comparison.upper()]
        if kind is Comparison.NO_RECORD:
            count = 0
        evidence = Evidence(resumed_step + count, count, fields.get("is_final", True))
        if count:
            evidence = replace(evidence, recorded_loss=2.5 + rank, **EVIDENCE.get(comparison, {}))
        fields = {"loss": 2.5, "recorded_loss": 2.5, "evidence": replace(evidence, **found or {}), **fields}
        check = ResumeCheck(self.index, resumed_step, kind, resumed_step + count, count, **fields)
        self.report(self.assigned[rank], resume_check=check)

    def all_compare(self, *args, **fields):
        for rank in (0, 1):
            self.compare(rank, *args, **fields)

    @property
    def results(self):
        lines = [command for command in self.commands if isinstance(command, Log) and command.event == "resume_check"]
        return [line.fields["result"] for line in lines]

    @property
    def generations(self):
        return {state.generation for state in self.states.values()}


@pytest.mark.parametrize("comparison", ["no_record", "same_inputs"])
@pytest.mark.parametrize(
    ("fields", "is_plain"),
    [({}, True), ({"detail": "the fault came before the step's loss"}, True), ({"doubt": "it differs"}, False)],
)
def test_a_resume_that_has_repeated_no_loss_is_no_doubt_on_the_console(comparison, fields, is_plain):
    job = Resumed()
    job.all_compare(comparison, **fields)
    [line] = [line for line in job.commands if isinstance(line, Log) and line.event == "resume_check"]
    assert line.fields["result"] == "unverified"
    plain = "the training continues from step 10; step 11 has no earlier loss to compare with"
    assert (line.brief or line.text).startswith(plain) == is_plain


def test_a_finished_training_is_not_said_to_continue():
    job = Resumed()
    job.do(TrainingPhase(job.index, has_ended=True, step=10, may_be_training=True))
    job.all_compare("no_record")
    [line] = [line for line in job.commands if isinstance(line, Log) and line.event == "resume_check"]
    assert line.brief == "the training has already finished at step 10"


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize(
    ("comparisons", "result", "words"),
    [
        (("same_loss", "same_loss"), "verified", "step 11 repeats its loss exactly"),
        (("same_loss", "close_loss"), "verified", "closely"),
        (("no_record", "same_loss"), "verified", "exactly"),
        (("same_inputs", "same_loss"), "verified", "exactly"),
        (("same_inputs", "no_record"), "unverified", "no recorded loss"),
        (("no_record", "no_record"), "unverified", "no step"),
        (("other_batch", "other_loss"), "not_exact", "another batch on rank 0"),
        (("other_loss", "other_random"), "not_exact", "other random numbers on rank 1"),
        (("no_record", "other_loss"), "retried", "on rank 1"),
        (("close_loss", "other_state"), "not_exact", "another state than was saved on rank 1"),
        (("other_loss", "other_state"), "retried", "the loss 7 instead of 2.5"),
        (("other_rates", "other_rates"), "retried", "0.2 instead of 0.1 on rank 0"),
    ],
)
def test_the_reports_of_all_ranks_give_one_line_in_any_order(comparisons, result, words, order):
    core = Resumed()
    for rank in (*order, *order):
        core.compare(rank, comparisons[rank], refusal="a lost hook")
    assert core.results == [result]
    assert words in core.logged("resume_check")[0]
    assert core.phase is (JobPhase.ABORTING if result == "retried" else JobPhase.RUNNING)


def test_the_second_step_is_awaited_only_while_it_can_change_the_result():
    core = Resumed()
    core.all_compare("same_loss", is_final=False)
    core.compare(0, "other_batch", 2)
    assert core.results == []
    core.compare(1, "same_loss", 2)
    core.restart()
    core.compare(0, "same_loss", is_final=False)
    core.compare(1, "other_batch")
    assert core.results == ["not_exact", "not_exact"]


def test_a_silent_rank_is_named_at_the_deadline_and_its_late_difference_still_counts():
    core = Resumed()
    core.compare(0, "same_loss")
    core.fail_over()
    core.wait()
    assert core.results == ["verified"]
    assert "rank 1" in core.logged("resume_check")[0]
    core.compare(1, "other_batch")
    assert "not exact" in last_line(core)


def test_a_doubt_after_the_result_corrects_it():
    core = Resumed()
    core.all_compare("no_record")
    core.all_compare("no_record", **LOST_HOOK)
    assert "may not be exact" in last_line(core)
    assert sum(core.finished.resumes.values()) == 1


def test_a_round_that_ends_before_its_first_step_is_unverified():
    core = Resumed()
    core.restart()
    core.all_compare("same_loss")
    assert core.results == ["unverified", "verified"]
    assert "exact" not in last_line(core)
    assert sum(core.finished.resumes.values()) == 2


def test_a_retry_saves_nothing_costs_no_budget_and_ends_the_reuse_if_it_helps():
    core = Resumed(max_rank_faults=1, num_in_job_restarts=1)
    core.written(11, DURABLE, [0])
    core.all_compare("other_loss", **LOST_HOOK)
    core.written(11, DURABLE, [1])
    assert not core.orders("n0").commit
    for slot in core.assigned:
        core.report(slot, rescue=RescueOffer(core.index, 12))
    assert not core.order("n0").rescue.tiers
    core.settle()
    assert (core.resume().step, core.generations) == (10, {2})
    core.all_compare("same_loss", 2, **LOST_HOOK)
    assert core.results == ["retried", "verified"]
    assert core.state.budget.recovery.restarts_processes(core.settings)
    assert "exact" not in last_line(core)


def test_new_processes_are_tried_only_once():
    core = Resumed()
    core.all_compare("other_loss")
    core.settle()
    core.all_compare("other_loss")
    core.restart()
    core.all_compare("other_loss")
    assert core.results == ["retried", "not_exact", "not_exact"]
    assert core.generations == {2}


def test_a_change_that_any_rank_has_lost_ends_the_job_only_after_the_retry():
    core = Resumed()
    core.all_compare("other_loss", **LOST_HOOK)
    core.settle()
    core.compare(0, "no_record", **LOST_HOOK)
    core.compare(1, "other_loss")
    assert core.results == ["retried", "refused"]
    code, reason = core.ending
    assert code == ExitCode.STATE_MISMATCH
    assert LOST_HOOK["refusal"] in reason
    assert core.orders("n0").training.exactness == Exactness(), "the checkpoints are still right"


@pytest.mark.parametrize("knobs", [{"restart_mode": "process"}, {"max_iterations": 2}])
def test_no_retry_that_is_useless_or_would_end_the_job(knobs):
    core = Resumed(**knobs)
    core.all_compare("other_loss")
    assert (core.results, core.phase) == (["not_exact"], JobPhase.RUNNING)


def test_a_loss_from_a_round_with_diverged_replicas_is_no_evidence():
    core = Resumed()
    core.do(ReplicasCompared(round=core.index, step=11, replicas=(0, 0)))
    core.do(ReplicasCompared(round=core.index, step=13, dispute=ReplicaMismatch(ranks=(0, 1), peers=())))
    core.settle()
    core.all_compare("other_loss", 2, refusal="a lost hook")
    assert (core.results[-1], core.phase) == ("unverified", JobPhase.RUNNING)


def test_no_retry_once_a_step_of_the_round_is_saved():
    core = Resumed()
    core.published(11)
    core.all_compare("other_loss", 2)
    assert core.results == ["not_exact"]


def test_a_retry_from_a_checkpoint_with_the_wrong_step_is_not_exact():
    core = Resumed()
    core.all_compare("other_loss")
    core.do(FrameworkCheckpoint(round=core.index, step=11, seconds=0.1))
    core.settle()
    core.all_compare("same_loss", resumed_step=11)
    assert core.results == ["retried", "not_exact"]


@pytest.mark.parametrize(
    ("comparison", "count", "remains"),
    [
        ("no_record", 0, True),
        ("same_loss", 1, True),
        ("same_inputs", 2, True),
        ("close_loss", 2, True),
        ("same_loss", 2, False),
    ],
)
def test_only_two_equal_steps_clear_a_doubt(comparison, count, remains):
    core = Resumed()
    core.all_compare(comparison, count, **LOST_HOOK)
    line = last_line(core)
    assert core.finished.code == 0
    assert ("may not be exact" in line) == (LOST_HOOK["doubt"] in line) == remains


@pytest.mark.parametrize(("step", "remains"), [(10, False), (20, True)])
def test_a_later_resume_clears_a_doubt_only_if_it_repeats_the_doubted_one(step, remains):
    core = Resumed()
    core.all_compare("no_record", **LOST_HOOK)
    core.restart()
    core.all_compare("same_loss", 2, resumed_step=step)
    assert ("may not be exact" in last_line(core)) == remains


@pytest.mark.parametrize(("step", "remains"), [(5, ""), (15, "may not be exact"), (25, "is not exact")])
def test_going_back_forgets_only_the_abandoned_resumes(step, remains):
    core = Resumed()
    core.all_compare("no_record", **LOST_HOOK)
    core.restart()
    core.all_compare("other_batch", resumed_step=20)
    core.restart()
    core.all_compare("same_loss", 2, resumed_step=step)
    line = last_line(core)
    assert remains in line
    assert ("exact" in line) == bool(remains)


def test_an_inexact_resume_outlasts_verified_ones_a_failover_and_a_killed_job():
    core = Resumed()
    core.all_compare("other_batch")
    stored = msgspec.json.encode(core.orders("n0").training)
    core.fail_over()
    core.restart()
    core.all_compare("same_loss", 2)
    assert core.results == ["not_exact", "verified"]
    assert "not exact" in last_line(core)
    assert core.finished.level == "warning"

    later = OperatedHarness(msgspec.json.decode(stored, type=TrainingRecord)).open()
    assert "not exact" in last_line(later)


@pytest.mark.parametrize(("step", "result"), [(10, "retried"), (11, "not_exact")])
def test_no_retry_once_a_framework_has_saved_a_later_step(step, result):
    core = Resumed()
    core.do(FrameworkCheckpoint(round=core.index, step=step, seconds=0.1))
    core.all_compare("other_loss")
    assert core.results == [result]


def test_no_retry_during_a_stop():
    core = Resumed()
    core.stop()
    core.all_compare("other_loss")
    assert core.results == ["not_exact"]


def test_a_difference_in_a_failed_round_counts_without_a_retry():
    core = Resumed()
    core.fault(core.assigned[0])
    core.all_compare("other_loss")
    assert core.results == ["not_exact"]


def test_a_refusal_after_a_frameworks_checkpoint_makes_the_training_inexact():
    core = Resumed()
    core.do(FrameworkCheckpoint(round=core.index, step=11, seconds=0.1))
    core.compare(0, "other_loss", 2)
    core.compare(1, "same_loss", 2, **LOST_HOOK)
    training = core.orders("n0").training
    assert (core.results, training.exactness.inexact_step) == (["refused"], 10)


def test_the_deadline_begins_with_the_first_compared_step():
    core = Resumed()
    assert Timer.COMPARISON not in core.state.timers
    core.compare(0, "other_batch")
    core.wait()
    core.compare(1, "other_batch")
    assert core.results == ["not_exact"]
    assert "no report from rank 1" in core.logged("resume_check")[0]


def test_the_earliest_difference_is_logged_with_its_losses():
    core = Resumed(restart_mode="process")
    core.compare(0, "other_batch", 2)
    core.compare(1, "other_loss", loss=3.5)
    assert core.logged("resume_check") == [Mentions("step 11", "rank 1", "3.5 instead of 2.5", "perdure rehearse")]


def test_only_the_first_doubt_of_any_rank_reopens_a_result():
    core = Resumed()
    core.all_compare("no_record")
    core.compare(0, "same_inputs")
    assert len(core.results) == 1
    core.compare(1, "no_record", **LOST_HOOK)
    assert len(core.results) == 2
    core.compare(0, "no_record", **LOST_HOOK)
    assert core.logged("resume_check")[1:] == [Mentions(LOST_HOOK["doubt"])]


@pytest.mark.parametrize(
    ("comparison", "count", "result"),
    [("other_loss", 1, "unverified"), ("other_loss", 2, "retried"), ("other_batch", 1, "not_exact")],
)
def test_an_unaccepted_result_discredits_only_the_losses_up_to_its_step(comparison, count, result):
    core = Resumed()
    validation = core.state.round.validation
    validation.agreed_step = 10
    validation.unaccepted[sentinel.result] = "GPU-0"
    note_corruption(core.state)
    validation.unaccepted.clear()
    core.all_compare(comparison, count)
    assert core.results == [result]


def test_a_saved_step_of_another_function_or_the_resumed_one_allows_a_retry():
    core = Resumed()
    core.state.round.checkpoints.saved_step = 10
    core.state.script.framework_function = 1
    core.state.script.framework_step = 50
    core.all_compare("other_loss")
    assert core.results == ["retried"]


def test_only_a_changed_exactness_is_a_new_revision_of_the_trainings_record():
    core = Resumed()
    revision = core.state.training.record.revision
    core.all_compare("same_loss")
    core.compare(1, "other_batch", 2)
    assert core.state.training.record.revision == revision + 1


def test_a_retry_blames_no_rank_and_allows_this_jobs_resumed_checkpoint():
    core = Resumed()
    round = core.state.round
    core.all_compare("other_loss")
    assert [finding.fault.of_job for finding in round.faults.reports.values()] == [True]
    assert round.validation.fallback_age == (True, core.state.attempt_id, round.index, 10)


def test_no_retry_if_processes_cannot_be_replaced(monkeypatch):
    core = Resumed()
    monkeypatch.setattr(
        "perdure.controller.core.policies.results.resume_checks.may_replace_processes", lambda job: False
    )
    core.all_compare("other_loss")
    assert core.results == ["not_exact"]


def test_a_job_without_a_trainings_record_remembers_an_inexact_resume():
    core = Resumed()
    core.state.training.record = None
    core.all_compare("other_batch")
    assert core.state.resumes.exactness.inexact_step == 10


@pytest.mark.parametrize(
    ("comparison", "result"), [("same_loss", "unverified"), ("close_loss", "unverified"), ("other_batch", "not_exact")]
)
def test_no_equal_loss_verifies_a_resume_whose_state_one_rank_cannot_confirm(comparison, result):
    core = Resumed()
    core.compare(0, comparison)
    core.compare(1, "no_record", unconfirmed="lacks amaxes")
    assert core.results == [result]
    assert ("rank 1 lacks amaxes" in core.logged("resume_check")[0]) == (result == "unverified")


@pytest.mark.parametrize(
    ("comparison", "is_external", "has_same_batch", "result"),
    [
        ("close_loss", True, False, "unverified"),
        ("close_loss", True, True, "verified"),
        ("same_loss", True, False, "verified"),
        ("close_loss", False, False, "verified"),
    ],
)
def test_a_close_loss_needs_a_batch_of_an_external_loader_on_some_rank(comparison, is_external, has_same_batch, result):
    core = Resumed()
    core.compare(1, comparison, has_external_loader=is_external)
    core.compare(0, "same_inputs", has_external_loader=is_external, has_same_batch=has_same_batch)
    assert core.results == [result]
    assert ("no rank could compare a batch" in core.logged("resume_check")[0]) == (result == "unverified")

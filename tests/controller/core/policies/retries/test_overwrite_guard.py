"""Whether a restarted unmodified script may overwrite the checkpoints of earlier rounds."""

import pytest

from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.reports.observation import ResumeEvidence, TrainingSpan

from ...agents.joining import joined
from ..started_job import started


@pytest.mark.parametrize("fails_over", [False, True])
def test_the_job_ends_if_no_rank_has_resumed(fails_over):
    core = started()
    core.do(ResumeEvidence(0, "out/last.pt"))
    if fails_over:
        core.do(Opened("job", 1, 2, 2, core.settings))
        core.attach()
    core.wait()
    assert core.ending[0] == 97
    assert "out/last.pt" in core.ending[1]
    assert not core.order("n0").may_overwrite


@pytest.mark.parametrize("paths", [("", "best.pt"), ("best.pt", "")])
def test_one_rank_that_has_resumed_permits_the_write_in_either_order(paths):
    core = started()
    for path in paths:
        core.do(ResumeEvidence(0, path))
    assert core.order("n1").may_overwrite
    assert (core.phase, core.job.deadline()) == (JobPhase.RUNNING, None)


def test_a_user_who_has_asked_for_restarts_gets_a_warning():
    core = started()
    core.state.sources = {"num_in_job_restarts": "--max-restarts"}
    core.do(ResumeEvidence(0, "last.pt"))
    core.wait()
    assert (core.phase, core.order("n1").may_overwrite) == (JobPhase.RUNNING, True)
    assert "has started over" in core.logged("starts_over")[-1]


@pytest.mark.parametrize(("min_agents", "may_overwrite"), [(1, True), (2, False)])
def test_an_elastic_range_of_nodes_asks_for_restarts(min_agents, may_overwrite):
    core = joined((1, 1), min_agents)
    core.enter(*core.assigned)
    core.do(ResumeEvidence(0, "last.pt"))
    core.wait()
    assert core.order("n1").may_overwrite == may_overwrite


def test_the_warning_about_save_allows_for_a_later_resilient_function():
    core = started(save_interval=5)
    assert "--save-interval has no effect so far: perdure saves only with --framework" in core.logged("settings")[-1]


def test_the_training_begins_when_the_last_rank_has_finished_its_setup():
    core = started()
    for began_at in (1.0, 5.0, 3.0):
        core.do(TrainingSpan(0, began_at, 8.0, 9.0, 1, 9))
    assert core.state.script.spans[0].began_at == 5.0


def test_spans_are_merged_per_round_and_bounded():
    core = started()
    core.do(TrainingSpan(0, 1.0, 2.0, 2.0))
    for round in range(1, 20):
        core.do(TrainingSpan(round, 10.0, 18.0, 19.0, 1, 9))
        core.do(TrainingSpan(round, 3.0, 20.0, 20.0))
    spans = core.state.script.spans
    assert [each.round for each in spans] == [1, *range(13, 20)]
    assert spans[0] == TrainingSpan(1, 10.0, 18.0, 20.0, 1, 9)

"""The steps that Megatron's hooks report."""

import logging
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure import RoundInterrupted
from perdure.integrations.megatron.progress import SCHEDULES, LoopProgress
from perdure.protocol.config.given_sections import SECTIONS, as_fields
from perdure.protocol.reports.round_progress import Pass
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.heartbeats.sampling import LONGEST_S
from perdure.worker_runtime.shared.beat_page import W_COLLECTIVE_LIMIT, W_PASS, W_PASS_LIMIT

from ...worker_runtime.mock_rounds import mock_round


def test_a_step_is_reported_before_its_evaluation():
    round = mock_round(settings=Settings())
    progress = LoopProgress(round, lambda: 4, uses_sections=False)
    progress.on_eval_step_start()
    progress.on_eval_step_end()
    round.ping.assert_not_called()
    progress.on_training_step_start()
    progress.on_training_step_end()
    progress.on_eval_step_start()
    round.ping.assert_called_once_with(4)
    progress.on_eval_step_end()
    progress.finish_step(4)
    assert {each.args for each in round.ping.call_args_list} == {(4,)}
    round.resumed_after.assert_called_once_with(3)


@pytest.mark.parametrize("uses_sections", [True, False])
def test_each_skipped_step_renews_the_timeouts_of_the_setup_but_is_no_finished_step(uses_sections):
    round = mock_round(settings=Settings(), resume=None)
    progress = LoopProgress(round, lambda: 4, uses_sections=uses_sections)
    limit = round.section if uses_sections else round.pause
    with progress:
        progress.relax_setup(SimpleNamespace(distributed_timeout_minutes=10))
        round.report_activity.reset_mock()
        for _ in range(3):
            progress.on_skipped_step()
        assert (limit.call_count, limit.return_value.__exit__.call_count) == (4, 3)
    assert round.report_activity.call_count == 3
    round.ping.assert_not_called()


@pytest.mark.parametrize(("finished", "last_steps"), [(4, []), (6, [4])])
def test_a_training_whose_last_steps_are_skipped_ends_at_its_last_trained_one(monkeypatch, finished, last_steps):
    reported = []
    monkeypatch.setattr("perdure.integrations.megatron.progress.report_last_step", reported.append)
    round = mock_round(settings=Settings())
    round.rank = 0
    progress = LoopProgress(round, lambda: finished, uses_sections=False)
    progress.leave_step(4)
    progress.on_train_end()
    assert reported == last_steps


def test_only_the_code_around_the_last_evaluations_follows_the_training():
    round = mock_round(settings=Settings())
    progress = LoopProgress(round, lambda: 4, uses_sections=False)
    hooks = ["on_training_step_start", "on_training_step_end", "on_train_end", "on_eval_step_start", "on_eval_step_end"]
    for hook in hooks:
        getattr(progress, hook)()
    reports = [call.kwargs["has_trained"] for call in round.report_activity.call_args_list]
    assert reports == [False, False, True, False, True]


@pytest.mark.parametrize(("kind", "is_logged"), [(RoundInterrupted, False), (ValueError, True)])
def test_megatrons_timer_logs_the_traceback_of_an_error_but_not_of_an_interrupt(caplog, kind, is_logged):
    class Timer:
        def __enter__(self):
            pass

        def __exit__(self, *error):
            logging.getLogger("megatron.core.utils").warning("a traceback")

    progress = LoopProgress(MagicMock(settings=Settings()), lambda: 4, uses_sections=False)
    with pytest.raises(kind), progress, Timer():
        raise kind.__new__(kind)
    assert ("a traceback" in caplog.text) == is_logged


def test_the_upload_of_the_loggers_has_the_exit_timeout():
    round = mock_round(settings=Settings(exit_timeout=3600))
    LoopProgress(round, lambda: 4, uses_sections=False).shutdown()
    round.pause.assert_called_once_with(max=3600)


@pytest.mark.parametrize(
    ("timeouts", "sections"),
    [
        ("setup=1800,checkpointing=900", []),
        ("step=20", ["step"]),
        ("setup=600,step=180,checkpointing=420", ["step"]),
    ],
)
def test_without_fault_tolerance_only_a_step_timeout_puts_steps_into_sections(timeouts, sections):
    round = mock_round(settings=Settings(**as_fields({SECTIONS: timeouts})))
    progress = LoopProgress(round, lambda: 4, uses_sections=False)
    with progress:
        for step in (4, 5):
            progress.on_training_step_start()
            progress.on_training_step_end()
            progress.finish_step(step)
    assert [call.args[0] for call in round.section.call_args_list] == sections


def with_setup(given=None, *, resume=None, uses_sections=False):
    round = mock_round(settings=Settings(**as_fields({SECTIONS: given} if given else {})), resume=resume)
    round._scope.longest_setup_s = 0.0
    round._words = {W_COLLECTIVE_LIMIT: 0}
    return round, LoopProgress(round, lambda: 4, uses_sections=uses_sections)


@pytest.mark.parametrize("end", ["on_training_step_start", "on_eval_step_start", "on_train_end"])
@pytest.mark.parametrize(
    ("resume", "minutes", "limit_s"), [(None, 10, LONGEST_S), ("step 4", 10, 1800), ("step 4", 120, 7200)]
)
def test_the_setup_may_take_as_long_as_under_torchrun(resume, minutes, limit_s, end):
    round, progress = with_setup(resume=resume)
    progress.relax_setup(SimpleNamespace(distributed_timeout_minutes=minutes))
    round.pause.assert_called_once_with(max=limit_s)
    assert round._words[W_COLLECTIVE_LIMIT] == minutes * 60 * 10**9
    getattr(progress, end)()
    round.pause.return_value.__exit__.assert_called_once()
    assert round._words[W_COLLECTIVE_LIMIT] == 0


@pytest.mark.parametrize(("given", "uses_sections"), [("setup=600", False), ("setup=90", False), (None, True)])
def test_a_given_timeout_and_fault_tolerance_still_limit_the_setup(given, uses_sections):
    round, progress = with_setup(given, uses_sections=uses_sections)
    progress.relax_setup(SimpleNamespace(distributed_timeout_minutes=10))
    round.pause.assert_not_called()


@pytest.mark.parametrize("uses_sections", [False, True])
@pytest.mark.parametrize(("given", "limit_s"), [(None, 5400), ("step=20", 5400), ("setup=600", 600), ("setup=90", 0)])
def test_each_pass_of_the_first_step_has_megatrons_timeout_unless_the_user_has_set_one(
    monkeypatch, given, limit_s, uses_sections
):
    round, progress = with_setup(given, uses_sections=uses_sections)
    seen = []

    def run_pass():
        seen.append((round._words[W_PASS], round._words[W_PASS_LIMIT] / 1e9))

    schedules = SimpleNamespace(forward_step=run_pass, backward_step=run_pass)
    monkeypatch.setitem(sys.modules, SCHEDULES, schedules)
    progress.relax_setup(SimpleNamespace(distributed_timeout_minutes=90))
    for step in (4, 5):
        progress.on_training_step_start()
        schedules.forward_step()
        schedules.backward_step()
        progress.on_training_step_end()
        progress.finish_step(step)
    assert seen == [(Pass.FORWARD, limit_s), (Pass.BACKWARD, limit_s), (0, 0), (0, 0)]
    assert schedules.backward_step is run_pass, "later steps pay nothing"

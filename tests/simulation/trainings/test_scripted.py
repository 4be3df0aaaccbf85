"""Scripted attempts with sequences of events that random seeds rarely reach."""

import pytest

from perdure.checkpoint_io.storage.commits import quarantined
from perdure.controller.core.state.phase import JobPhase

from ..world import settings_with
from . import incidents
from .attempt import Attempt
from .disks import Disks
from .scripting import run_until
from .training import ScriptFault, Training, Where
from .verdicts import Violation


def start(**settings) -> Attempt:
    values = settings_with(save="/save", save_interval=10, num_job_retries_on_failure=1, **settings)
    training = Training("t0", Disks(2), values, steps=45, marks_updates=False, saves_after_loop=False)
    return Attempt(0, [1, 1], training, [], 1_800_000_000.0, tracing=False)


@pytest.mark.parametrize(("stop", "code"), [(incidents.stop_with_code_0, 0), (incidents.preempt, 75)])
def test_stop_after_the_return_waits_for_the_last_checkpoint(stop, code: int) -> None:
    attempt = start(preempt_time=120.0)
    run_until(attempt, lambda: attempt.training.furthest_step == 44)
    attempt.write_s = 30.0
    run_until(attempt, lambda: attempt.controller.job.state.phase is JobPhase.RELEASED)
    stop(attempt)
    attempt.run_to_the_end(200.0)
    assert (attempt.controller.finished.code, attempt.training.best().step) == (code, 45)


def test_lost_node_does_not_continue_an_outage_that_is_over() -> None:
    attempt = start()
    run_until(attempt, lambda: attempt.training.furthest_step == 15)
    attempt.training.faults.append(ScriptFault(Where.SETUP, "RuntimeError", None, lasts_s=4.0))
    incidents.kill_rank(attempt)
    run_until(attempt, lambda: attempt.training.furthest_step == 35)
    attempt.disturb()
    attempt.kill_agent(attempt.agents[1], None)
    attempt.run_to_the_end(200.0)
    assert attempt.controller.finished.code == 0


def test_quarantined_directories_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    def damage_three_checkpoints() -> None:
        attempt = start()
        for step in (20, 30, 40):
            run_until(attempt, lambda step=step: (best := attempt.training.best()) and best.step == step)
            attempt.training.best().is_damaged = True
            incidents.kill_rank(attempt)
        attempt.run_to_the_end(200.0)

    damage_three_checkpoints()
    monkeypatch.setattr(quarantined, "QUARANTINED_KEPT", 1000)
    with pytest.raises(Violation, match="3 quarantined directories"):
        damage_three_checkpoints()


@pytest.mark.parametrize(
    ("error", "rank"), [("NameError", None), ("NameError", 1), ("TypeError", None), ("TypeError", 1)]
)
def test_error_in_the_code_blames_no_checkpoint(error, rank) -> None:
    attempt = start()
    attempt.training.faults.append(ScriptFault(Where.STEP, error, rank, step=28))
    attempt.run_to_the_end(200.0)
    assert attempt.controller.finished.code == 93
    assert {round.resume.step for round in attempt.rounds[1:]} == {20}
    may_be_a_bad_mount = (error, rank) == ("TypeError", 1)
    assert (len(attempt.rounds) > 2) is may_be_a_bad_mount

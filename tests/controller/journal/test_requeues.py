"""Which launches are requeues, and therefore wait for the checkpoints of the previous attempt."""

import pytest

from perdure.controller.core.state.events import Attached
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.journal.counts import encode_counts, past_of
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import FrameworkCheckpoint
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.kept_code import Launch
from perdure.protocol.run_files.verdict import JobEnd

from ..core.harness import CoreHarness
from ..core.harness_with_operator import OperatedHarness

SLURM = {"SLURM_JOB_ID": "7"}
REQUEUED = {**SLURM, "SLURM_RESTART_COUNT": "1"}
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}


@pytest.fixture
def first():
    core = OperatedHarness(save=None, trainer_save_dir="/save").open()
    core.do(FrameworkCheckpoint(6, 0, 100, 1.0, directories=("/save/whole",)))
    return core


def next_attempt_waits(path, first, code, environ, *, completes=False, **hello):
    run = RunDirectory(path)
    run.counts.write_bytes(encode_counts(first.state))
    run.rotate_finished(JobEnd(code, "the end", "", 0.0, completes_training=completes))
    second = CoreHarness((1,), first.settings, past=past_of(run, None, environ), wall=5000.0)
    second.do(Attached(second.hello("n0", **hello)))
    second.reach_barrier(*second.states)
    return second.phase is JobPhase.FORMING


@pytest.mark.parametrize(
    ("code", "environ", "waits"),
    [
        (75, {}, True),
        (ExitCode.CONTROLLER_LOST, {}, True),
        (143, {}, False),
        (143, SLURM, False),
        (143, SLURM | POD, False),
        (143, REQUEUED, True),
        (143, POD, True),
        (0, {}, False),
        (0, POD, False),
        (0, REQUEUED, True),
        (95, {}, False),
        (95, REQUEUED, True),
    ],
)
def test_the_previous_end_and_the_scheduler_decide(tmp_path, first, code, environ, waits):
    assert next_attempt_waits(tmp_path, first, code, environ) is waits


def test_a_completed_training_binds_no_later_launch(tmp_path, first):
    assert not next_attempt_waits(tmp_path, first, 0, REQUEUED, completes=True)


@pytest.mark.parametrize(("hello", "waits"), [({}, True), ({"launch": Launch("another")}, False)])
def test_an_operators_requeue_waits_although_it_takes_the_present_files(tmp_path, first, hello, waits):
    first.ask(Action.STOP, code=75)
    assert first.state.past.edition.launches == ()
    assert next_attempt_waits(tmp_path, first, 75, {}, **hello) is waits

"""The standby checkpoints of a job in which Megatron writes the durable ones."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import DirectoriesUnwritable, InventoryReceived, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, UnusableDirectory
from perdure.protocol.control.script_requests import (
    GROUP_SIZE,
    OPTIONAL_SAVE,
    STANDBY_ON_REQUEST,
    STANDBY_SAVE,
    CommandLimits,
    FrameworkCheckpoint,
)
from perdure.protocol.training import Rollback, TrainingRecord, TrainingScan

from ...harness import RANK
from ...harness_with_saves import DURABLE, SavingHarness
from ...policies.forming_job import forming, start
from ..after_fault.test_standbys import write

OFFER = {OPTIONAL_SAVE: True, STANDBY_SAVE: True, GROUP_SIZE: 1, "save": "/own"}


@pytest.mark.parametrize(
    ("marks", "launchers", "save"),
    [
        ({}, {}, "/own"),
        ({}, {"standby_interval": None}, None),
        ({STANDBY_ON_REQUEST: True}, {}, None),
        ({STANDBY_ON_REQUEST: True}, {"standby_interval": "auto"}, "/own"),
    ],
)
def test_the_job_takes_the_directory_only_if_it_has_a_use_for_it(marks, launchers, save):
    job = forming(**launchers)
    job.do(ScriptConfigured(OFFER | marks))
    assert job.state.settings.save == save


def test_a_directory_that_another_job_owns_does_not_end_the_job():
    job = forming()
    job.do(ScriptConfigured(OFFER))
    job.do(DirectoriesUnwritable("n0", (UnusableDirectory(DURABLE, "job x owns it", in_use=True),)))
    start(job)
    assert (job.phase, job.state.settings.save) == (JobPhase.RUNNING, None)


def opened(*, found=None, stored=None, problem="", **settings):
    job = SavingHarness((1, 1), replace(RANK, **settings))
    job.attach()
    job.do(ScriptConfigured(OFFER | {"trainer_save_dir": "/own"}))
    reports = () if found is None else (job.found(100, **found),)
    scan = TrainingScan(77, "/own", "/own", stored, problem=problem)
    for agent in job.nodes:
        job.do(InventoryReceived(agent, f"tcp://{agent}", reports, training=scan))
    job.reach_barrier(*job.states)
    return job


@pytest.mark.parametrize(
    "leftover",
    [
        {"stored": TrainingRecord(5, directory="/own", rollbacks=(Rollback(100, 1, 2),))},
        {"found": {"event": SaveEvent.BAD}},
        {"problem": "the record cannot be read"},
    ],
)
def test_what_perdures_writer_has_left_in_the_directory_does_not_end_the_job(leftover):
    assert opened(**leftover).phase is JobPhase.RUNNING


def test_a_job_that_ckpt_step_has_started_from_one_later_resumes_from_the_frameworks_checkpoint():
    job = opened(found={"is_untracked": True}, ckpt_step=100)
    job.enter(*job.assigned)
    job.do(FrameworkCheckpoint(200, round=0, seconds=1.0))
    job.restart()
    assert (job.phase, job.resumed) == (JobPhase.RUNNING, None)


def test_save_keeps_only_the_newest_until_the_framework_commits_a_later_whole_one():
    job = SavingHarness((1, 1), RANK)
    job.attach()
    job.do(ScriptConfigured(OFFER))
    job.inventory["n0"] = [replace(job.found(100), is_untracked=True)]
    for agent in job.nodes:
        job.report_inventory(agent)
    job.reach_barrier(*job.states)
    job.enter(*job.assigned)
    job.do(CommandLimits(0, saves_itself=True))
    job.fault("n1/0", step=115)
    write(job, 110)
    job.settle()
    assert job.resumed == (110, "durable")
    assert job.state.round.resumes_from.resume.is_untracked
    assert job.pruned("n0", DURABLE) == [100]
    job.do(FrameworkCheckpoint(115, round=1, seconds=1.0, lacks_state=True))
    assert (job.pruned("n0", DURABLE), job.state.script.framework_step) == ([100], -1)
    job.do(FrameworkCheckpoint(120, round=1, seconds=1.0))
    assert job.pruned("n0", DURABLE) == [100, 110]

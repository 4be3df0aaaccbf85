"""Stops allow for the slow checkpoints that a script or its framework writes."""

from perdure.controller.core.saves.tracking import lead_time
from perdure.controller.core.state.events import AllocationEnds
from perdure.controller.core.state.phase import ENDING
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.control.script_requests import FrameworkCheckpoint

from ..slow_job import WARNING, SlowJob


def test_a_stop_waits_while_the_save_advances():
    job = SlowJob()
    job.do(AllocationEnds(1000))
    job.stops_after(10, WARNING)
    for _ in range(20):
        job.sleep(10)
        job.report_saves("n0", SaveReport(SaveId(10, 0, 0), SaveEvent.PROGRESS, Tier.DURABLE, drop_in=True))
    assert job.phase not in ENDING
    job.sleep(55)
    assert job.phase in ENDING


def test_the_stop_before_a_time_limit_begins_early_enough():
    job = SlowJob()
    job.do(FrameworkCheckpoint(10, 0, seconds=200.0))
    assert lead_time.needed_s(job.state) == 300

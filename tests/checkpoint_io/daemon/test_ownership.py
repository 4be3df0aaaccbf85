"""A real checkpoint daemon that has lost its directory commits and deletes nothing."""

import os

import pytest

from perdure.checkpoint_io.directory.claim import CLAIM, EVICTED
from perdure.checkpoint_io.format.names import saving_name
from perdure.protocol.checkpoints import DaemonOrders, JobIdentity, Prune, SaveEvent, SaveId, Sweep, Tier
from perdure.protocol.messages.agent_daemon import DirectoryProblems, FoundSaves
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.training import TrainingRecord

from ..daemons import DaemonProcess
from ..sample_checkpoints import written_save

JOB = JobIdentity("first", "train", "/runs/first")


def test_an_evicted_daemon_reports_the_conflict_and_changes_nothing(tmp_path):
    old, new = SaveId(10, 7, 0), SaveId(20, 7, 0)
    with DaemonProcess("n0", None, save=tmp_path, job=JOB) as daemon:
        daemon.order()
        daemon.wait_for_message(FoundSaves)
        written_save(tmp_path, old, 2)
        commit = written_save(tmp_path, new, 2)
        (claim,) = tmp_path.glob(f"{CLAIM}*")
        claim.rename(f"{claim}{EVICTED}")
        daemon.order(DaemonOrders((commit,), (Prune(old, Tier.DURABLE),), sweep=(Sweep(7, Tier.DURABLE),)))
        (conflict,) = daemon.wait_for_message(DirectoryProblems).bad
        assert (conflict.tier, conflict.in_use) == (Tier.DURABLE, True)
        assert [report.event for report in daemon.reports()] == [SaveEvent.COMMIT_FAILED]
        daemon.order(DaemonOrders(sweep=(Sweep(7, Tier.DURABLE),)), session=2)
        assert daemon.wait_for_message(DirectoryProblems).bad == (conflict,), "a new controller learns of it too"
        assert daemon.finish(20) == 0
    assert sorted(name for name in os.listdir(tmp_path) if name[0] != ".") == [saving_name(old), saving_name(new)]


def test_a_daemon_that_does_not_scan_the_durable_tier_claims_it_before_its_first_commit(tmp_path):
    with DaemonProcess("n9", None, save=tmp_path, durable=False, job=JOB) as daemon:
        daemon.order()
        daemon.wait_for_message(FoundSaves)
        assert list(tmp_path.glob(f"{CLAIM}*")) == []
        daemon.order(DaemonOrders((written_save(tmp_path, SaveId(10, 7, 0), 2),)))
        assert [report.event for report in daemon.reports()] == [SaveEvent.COMMITTED]
        assert len(list(tmp_path.glob(f"{CLAIM}*"))) == 1


def test_the_wait_for_a_claim_to_expire_is_logged(tmp_path):
    stale = tmp_path / f"{CLAIM}other-0"
    stale.touch()
    with DaemonProcess("n0", None, save=tmp_path, job=JOB) as daemon:
        daemon.order()
        assert "waiting up to 20 s until the claim of another job" in daemon.wait_for_message(LogLine, 60).text
        stale.unlink(missing_ok=True)
        daemon.wait_for_message(FoundSaves)


def test_work_that_outlasts_the_job_is_not_logged_as_a_failure(tmp_path):
    record = TrainingRecord(7, directory=str(tmp_path))
    commit = written_save(tmp_path, SaveId(10, 7, 0), 2)
    (tmp_path / f"{CLAIM}other-0").touch()  # the scan, the record and the commit all wait for this claim to expire
    with DaemonProcess("n0", None, save=tmp_path, job=JOB) as daemon:
        daemon.order(DaemonOrders((commit,), training=record))
        waiting = daemon.wait_for_message(LogLine, 60).text
        assert daemon.finish(0.0) == 0
        with pytest.raises(EOFError):
            daemon.wait_for_message(FoundSaves)
    assert daemon.lines == [waiting]

"""Drives a job to the point at which its ranks offer a rescue."""

import msgspec

from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.reports.rescue import RescueOffer

from ...harness_with_saves import BOTH, LOCAL, SavingHarness


def start(**settings):
    return SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, **settings)).open()


def offer(job, *slots, **fields):
    for slot in slots or job.assigned:
        job.report(slot, rescue=RescueOffer(job.index, **fields))


def leave(job):
    for slot, state in job.states.items():
        job.states[slot] = msgspec.structs.replace(state, rescue=None)
    job.settle()


SURVIVORS = ("n0/0", "n2/0")
BACKUP = {"step": 7, "backups": ((1, 7),)}


def order_of(job):
    return job.order("n0").rescue


def fail(job, step, failure, rank=1):
    report = job.save_report(job.save(step), SaveEvent.FAILED, LOCAL, rank, f"host{rank}", failure=failure, alone=True)
    job.report_saves(f"n{rank}", report)

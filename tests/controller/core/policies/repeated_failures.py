"""Drives a job through failures that recur."""

import msgspec

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.phase import JobPhase

from ..harness_with_saves import BOTH, SavingHarness

SETTINGS = msgspec.structs.replace(BOTH, respawn=True, num_job_retries_on_failure=2)


def trained(*steps, earlier=(), **settings):
    """Return a job that has committed `steps`, and has found the `earlier` ones of another job."""
    core = SavingHarness((2,), msgspec.structs.replace(SETTINGS, **settings))
    core.inventory["n0"] = [core.found(step) for step in earlier]
    core.open()
    for step in steps:
        core.published(step)
    return core


def recover(core):
    """Run the next round, with new processes if the controller orders them."""
    for slot, state in core.states.items():
        core.states[slot] = msgspec.structs.replace(state, rescue=None)
    core.settle()
    if core.phase is JobPhase.PLANNING:
        for kill in core.order("n0").kill:
            core.gone(kill.slot, killed_by="replaced")
            core.respawn(kill.slot)
        core.settle()


def fail(core, step, error="NaN", *, before_restore=False, **fault):
    core.report("n0/1", step=step, before_restore=before_restore)
    core.fault("n0/1", error=error, **fault)
    recover(core)


def fail_to_the_end(core, step, *arguments, **fault):
    """Return the checkpoints of the rounds until the job ends."""
    resumed = []
    while core.phase is JobPhase.RUNNING:
        resumed.append(core.resumed)
        fail(core, step, *arguments, **fault)
        assert len(resumed) < 20
    return resumed


def remedies(core):
    names = ("restart_mode", "suspect", "struck", "quarantine_lifted")
    return [each.event for each in core.commands if isinstance(each, Log) and each.event in names]

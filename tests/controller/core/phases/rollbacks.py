"""Drives a job through an operator's rollback."""

from perdure.controller.core.state.operator import RequestPhase
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.control.operator_request import Action

from ..harness_with_operator import OperatedHarness


def trained(steps=(10, 20, 30), **knobs):
    core = OperatedHarness(**knobs).open()
    for step in steps:
        core.published(step)
    core.report("n0/0", step=35)
    return core


def ask(core, step):
    """Ask for a rollback, and let the ranks find its checkpoint intact and save the present step."""
    core.ask(Action.ROLLBACK, step=step)
    core.reply(35, 35)
    save_present(core)


def save_present(core):
    """Let the ranks save step 36, or the first free one after it, if the job asks for that."""
    if core.state.operator.pending and core.state.operator.pending[0].phase is RequestPhase.AGREEING:
        own = [record.step for record in core.state.saves.records.values() if record.ours]
        step = max([35, core.state.round.resumed_step or 0, *own])
        core.reply(step, step)
        core.published(step + 1)


def reenter(core):
    assert core.phase is JobPhase.PLANNING
    core.reach_barrier(*core.states)
    for slot in core.assigned:
        core.report(slot, step=-1)
    core.enter(*core.assigned)


def come_back(core):
    """Let the ranks enter the next round and finish a step."""
    reenter(core)
    core.reply(-1, -1)


def roll_back(core, step, *, is_recorded=True):
    ask(core, step)
    come_back(core)
    assert core.outcome() is None
    if is_recorded:
        store_record(core)


def store_record(core):
    """Do what a checkpoint daemon does with a rollback that has taken effect."""
    core.stored = core.orders("n0").training
    if core.stored is not None and core.stored.unmarked_until is None:
        last = core.stored.rollbacks[-1]
        core.report_saves("n0", SaveReport(SaveId(last.step, last.attempt_id, 0), SaveEvent.ROLLED_BACK, Tier.DURABLE))


def next_attempt(core, **knobs):
    later = OperatedHarness(core.orders("n0").training, **knobs)
    committed = (each.save for each in core.state.saves.records.values() if each.durable_is_good)
    later.inventory["n0"] = [later.found(0, save=save) for save in committed]
    return later.open()

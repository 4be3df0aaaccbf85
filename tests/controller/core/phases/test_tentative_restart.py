"""A planned restart is called off if it would lose steps while the ranks can still train on."""

import errno

import pytest

from perdure.controller.core.state.commands import Answer
from perdure.controller.core.state.events import Opened, OperatorAsked, StopAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, ShardFailure, Tier
from perdure.protocol.control.operator_request import Action, OperatorRequest

from .elastic_job import Elastic
from .planned_restarts import come_back, running


def ask(core, action=Action.RELOAD, target=""):
    core.do(OperatorAsked(OperatorRequest(str(len(core.journal)), action, "ada", target, waits=True)))


def outcomes(core):
    return [each.refusal for each in core.commands if isinstance(each, Answer) and each.is_final]


def all_report(core, **changes):
    for slot in core.assigned:
        core.report(slot, **changes)


def fail(core, step, error="EDQUOT"):
    failure = ShardFailure.of_errno(getattr(errno, error))
    why = f"{error} in /runs/EPERM"  # a path may look like the name of an error
    report = core.save_report(core.save(step), SaveEvent.FAILED, Tier.DURABLE, 0, failure=failure, why=why)
    core.report_saves("n0", report)


def stopping_at(step, action=Action.RELOAD, target=""):
    core = running()
    ask(core, action, target)
    all_report(core, passed=step - 1)
    return core


def trains_on(core):
    order = core.order("n0")
    return (core.phase, core.index, order.hold, order.called_off) == (JobPhase.RUNNING, 0, False, 1)


def test_a_drain_is_undone_only_when_all_ranks_wait():
    core = stopping_at(8, Action.DRAIN, "host1")
    fail(core, 8)
    core.report("n0/0", awaits_stop=8)
    assert core.order("n1").stop_step == 8, "the other rank must save too, because a save may run collectives"
    core.report("n1/0", awaits_stop=8)
    assert trains_on(core)
    assert not core.order("n1").drained
    assert "EDQUOT" in outcomes(core)[0]
    core.restart()
    assert core.assigned == ["n0/0", "n1/0"]


def test_a_second_request_ignores_the_replies_to_the_first():
    core = stopping_at(8)
    fail(core, 8)
    all_report(core, awaits_stop=8)
    ask(core, Action.DRAIN, "host1")
    all_report(core)
    assert core.order("n0").stop_step == -1
    all_report(core, passed=20, called_off=1, awaits_stop=-1)
    all_report(core, awaits_stop=21)
    assert core.order("n0").tentative
    core.published(21)
    assert not core.order("n0").tentative
    core.returns(*core.assigned, left=True)
    come_back(core)
    assert (core.resumed, outcomes(core)[1:]) == ((21, "durable"), [""])


@pytest.mark.parametrize(
    ("action", "objection", "is_called_off"),
    [(Action.RELOAD, "uncompilable", True), (Action.DRAIN, "uncompilable", False), (Action.DRAIN, "unwritable", True)],
)
def test_an_objection_precedes_the_stop_step(action, objection, is_called_off):
    core = running()
    ask(core, action, "host1")
    core.report("n1/0", passed=4, **{objection: "the reason"})
    core.passed("n0/0", 4)
    assert trains_on(core) == is_called_off
    assert bool(core.logged("stop_step")) != is_called_off


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_checkpoint_that_is_never_committed_calls_the_restart_off(fails_over):
    core = stopping_at(8)
    core.written(8, Tier.DURABLE)
    all_report(core, awaits_stop=8)
    if fails_over:
        core.do(Opened("job", 1, 2, 3, core.settings))
        core.attach()
    core.wait()
    assert trains_on(core)
    assert "save_timeout" in outcomes(core)[0]


@pytest.mark.parametrize(("error", "is_called_off"), [("EDQUOT", True), ("EACCES", False)])
def test_a_loop_that_saves_after_should_stop_needs_working_storage(error, is_called_off):
    core = stopping_at(8)
    fail(core, 5, error)
    all_report(core, awaits_stop=0)
    assert not core.order("n0").tentative
    assert trains_on(core) == is_called_off


@pytest.mark.parametrize("is_eviction", [False, True])
def test_a_stop_or_an_eviction_is_never_called_off(is_eviction):
    core = stopping_at(8)
    core.do(StopAsked(143, "SIGTERM", "n1", drains=is_eviction))
    if is_eviction:
        core.wait()
    fail(core, 8)
    all_report(core, awaits_stop=8)
    assert (core.order("n0").hold, core.order("n0").tentative) == (True, False)


def test_growth_is_tried_again_after_a_pause():
    core = Elastic()
    core.join("n1")
    assert core.after(60)
    all_report(core, passed=7, unwritable="no space")
    assert trains_on(core)
    assert not core.after(60)
    assert core.after(300)


def test_the_command_learns_of_steps_that_are_lost_after_all():
    core = stopping_at(8)
    fail(core, 8)
    core.returns(*core.assigned, left=True)
    assert "step 8 is missing" in outcomes(core)[0]

"""`perdure reload` answers once an edition has finished a step, and takes its arguments and settings only then."""

import pytest

from perdure.controller.core.phases.reloading import ARGUMENTS_BYTES, STEPLESS_S
from perdure.controller.core.state.events import Attached, RestartRestricted, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action
from perdure.protocol.faults import ExpiredTimeout
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.reports.kept_code import Launch

from ....mentions import Mentions
from ..harness_with_operator import OperatedHarness

STEP = 8
REFUSAL = RestartRestricted("n0", True, "no such field", is_refusal=True)


def stopped(core, **fields):
    """Ask for a reload, and let the ranks save a further step and leave."""
    step = max(core.state.budget.reached + 1, STEP)
    core.ask(Action.RELOAD, waits=True, **fields)
    for slot in core.assigned:
        core.passed(slot, step - 1)
    for slot in core.assigned:
        core.report(slot, awaits_stop=step, step=step)
    core.published(step)
    core.returns(*core.assigned, left=True)
    assert core.phase is JobPhase.PLANNING
    return core


def start(core):
    core.renew()
    core.enter(*core.assigned)
    return core


def reloaded(core, **fields):
    return start(stopped(core, **fields))


def finish_step(core):
    core.reply(0, 0)


def raises(core, **fields):
    core.fault("n0/0", step=-1, **fields)
    core.reach_barrier(*core.assigned)


def arguments_of(core):
    (arguments,) = {core.order(agent).code_orders.arguments for agent in core.nodes}
    return arguments


@pytest.mark.parametrize("fails_over", [False, True])
def test_the_answer_and_the_settings_wait_for_a_step_of_all_ranks(fails_over):
    core = reloaded(OperatedHarness().open(), arguments=("lr=1e-4",), values={"most_recent_k": 1})
    assert core.order("n0").orders.question.after_step == STEP
    if fails_over:
        core.fail_over()
    core.reply(0)
    assert (core.outcome(), core.inherited) == (None, {})
    finish_step(core)
    assert core.outcome() == Mentions("finished a step", "lr=1e-4", "most_recent_k = 1")
    assert (arguments_of(core), core.inherited) == (("lr=1e-4",), {"most_recent_k": 1})
    assert core.order("n0").orders.question is None


def hangs_in_an_import(core):
    core.gone("n0/0", killed_by="replaced")
    generation = core.states["n0/0"].generation + 1
    core.report("n0/0", generation=generation, round=-1, exit=None, phase=SlotPhase.STARTING)
    core.gone("n0/0", killed_by="did not reach the training code", timeout=ExpiredTimeout("startup_timeout"))


def fails_twice_like_a_victim(core):
    raises(start(core), peer_error=True)
    core.settle()
    raises(core, peer_error=True)


def exits_with_a_policy_code(core):
    start(core).gone("n0/0", 16)
    core.gone("n1/0", 16)


FAILURES = {
    "an exception": (lambda core: raises(start(core)), "exception in n0/0"),
    "a refusal before the round": (lambda core: [core.do(REFUSAL), core.do(REFUSAL)], "no such field"),
    "a refusal that the script catches": (lambda core: [start(core).do(REFUSAL), core.do(REFUSAL)], "no such field"),
    "a wrong command": (lambda core: core.do(RestartRestricted("n0", True, "usage", is_wrong_command=True)), "usage"),
    "conflicting settings": (
        lambda core: core.do(ScriptConfigured({"soft_timeout": 50.0, "hard_timeout": 5.0}, function=0)),
        "hard_timeout",
    ),
    "another save": (lambda core: core.do(ScriptConfigured({"non_persistent_local_ckpt_dir": "/x"}, function=0)), "/x"),
    "too few ranks": (
        lambda core: [core.do(ScriptConfigured({"world_size_multiple_of": 4}, function=0)), core.renew()],
        "4",
    ),
    "a return without a step": (lambda core: start(core).returns(*core.assigned), "without running a step"),
    "an endless set-up": (lambda core: start(core).wait(), "ranks 0-1 finished no step"),
    "a hung import": (hangs_in_an_import, "did not reach"),
    "mismatched collectives": (fails_twice_like_a_victim, "exception in n0/0"),
    "a deliberate exit": (exits_with_a_policy_code, "code 16"),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_the_command_fails_once_the_earlier_edition_has_finished_a_step(failure):
    core = OperatedHarness(respawn=True).open()
    finish_step(reloaded(core, arguments=("first=1",)))
    earlier = core.order("n0").code_orders.edition, core.state.settings
    fail, error = FAILURES[failure]
    fail(stopped(core, arguments=("second=2",), values={"most_recent_k": 1}))
    assert core.logged("kept_code") == [Mentions("the reload has failed", error)]
    for slot, state in core.states.items():
        if state.exit is None:
            core.gone(slot, killed_by="replaced")
    for slot in core.states:
        core.respawn(slot)
    while core.phase is JobPhase.PLANNING:
        core.wait()
    core.enter(*core.assigned)
    assert core.outcome() is None
    finish_step(core)
    assert core.outcome() == Mentions("ERROR", "trains on", error)
    assert (core.order("n0").code_orders.edition, core.state.settings) == earlier
    assert (arguments_of(core), core.inherited) == (("first=1",), {})
    core.restart()
    assert core.phase is JobPhase.RUNNING


def test_a_refusal_after_the_first_step_holds():
    core = reloaded(OperatedHarness().open())
    finish_step(core)
    core.do(REFUSAL)
    raises(core)
    assert core.ending == (1, "no such field")


def test_a_reload_during_the_return_from_a_failed_one_builds_on_the_earlier_edition():
    core = reloaded(OperatedHarness().open(), arguments=("wrong=1",))
    core.do(REFUSAL)
    core.ask(Action.RELOAD, waits=True, arguments=("right=1",))
    finish_step(start(core))
    assert [core.outcome(0), core.outcome(1)] == [Mentions("ERROR", "no such field"), Mentions("right=1")]
    assert arguments_of(core) == ("right=1",)


def test_without_kept_code_the_job_can_only_drop_arguments():
    core = OperatedHarness(keep_code=False).open()
    raises(reloaded(core, arguments=("lr=x",)))
    finish_step(start(core))
    assert (core.outcome(), arguments_of(core)) == (Mentions("ERROR", "earlier arguments"), ())
    raises(reloaded(core))
    assert core.outcome() == Mentions("ERROR", "keep_code", "exception in n0/0")


def test_a_script_without_steps_succeeds_after_a_while():
    core = OperatedHarness().open()
    core.ask(Action.RELOAD, waits=True)
    raises(core)
    began = start(core).now
    core.wait()
    assert (core.outcome(), core.now - began) == (Mentions("no steps"), pytest.approx(STEPLESS_S, abs=1))


def test_a_loop_that_never_checks_for_a_stop_does_not_hold_the_command():
    core = OperatedHarness().open()
    core.ask(Action.RELOAD, waits=True, arguments=("lr=1",))
    for slot in core.assigned:
        core.passed(slot, -1)
    assert core.outcome() is None
    core.wait()
    assert core.outcome() == Mentions("ERROR", "restarts when")
    raises(core)
    assert arguments_of(core) == ("lr=1",)


def test_a_job_that_ends_meanwhile_answers():
    core = reloaded(OperatedHarness().open())
    core.stop_at_once()
    assert core.outcome() == Mentions("ERROR", "SIGTERM", "earlier code")


def test_a_training_that_completes_first_has_not_taken_the_edit():
    core = OperatedHarness().open()
    core.ask(Action.RELOAD, waits=True)
    core.returns(*core.assigned)
    assert core.outcome() == Mentions("ERROR", "completed")


def test_a_reload_that_is_called_off_leaves_no_arguments_for_the_next():
    core = OperatedHarness().open()
    core.ask(Action.RELOAD, waits=True, arguments=("lr=1",))
    for slot in core.assigned:
        core.report(slot, passed=4, uncompilable="a syntax error")
    assert core.outcome() == Mentions("ERROR", "a syntax error")
    core.ask(Action.RELOAD)
    raises(core)
    assert arguments_of(core) == ()


@pytest.mark.parametrize(
    ("fields", "is_shell", "error"),
    [
        ({"arguments": ("lr=1",)}, True, "shell script"),
        ({"arguments": ("x" * ARGUMENTS_BYTES,)}, False, "bytes"),
        ({"values": {"soft_timeout": 50.0, "hard_timeout": 5.0}}, False, "soft_timeout"),
    ],
)
def test_what_the_job_cannot_take_is_refused_before_the_ranks_stop(fields, is_shell, error):
    core = OperatedHarness().open()
    core.do(Attached(core.hello("n1", launch=Launch(may_ignore_arguments=is_shell))))
    core.ask(Action.RELOAD, waits=True, **fields)
    assert (core.outcome(), core.order("n0").hold) == (Mentions("ERROR", error), False)


def test_a_launch_in_another_run_directory_names_the_arguments_that_it_drops():
    core = reloaded(OperatedHarness().open(), arguments=("lr=1e-4",))
    finish_step(core)
    core.published(STEP + 1)
    second = OperatedHarness(stored=core.state.training.record).open()
    assert second.logged("kept_code") == [Mentions("without", "lr=1e-4")]

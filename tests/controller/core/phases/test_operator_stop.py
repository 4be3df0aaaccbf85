"""`perdure stop` is called off if its checkpoint fails, and a stop that cannot wait names the steps that it loses."""

import pytest

from perdure.controller.core.phases.operator_stop import EXIT_S
from perdure.controller.core.state import wording
from perdure.controller.core.state.events import Opened, StopAsked, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import CommandLimits, FrameworkCheckpoint, FrameworkSave
from perdure.protocol.messages.controller_agent import SlotPhase

from ....mentions import Mentions
from ..harness_with_operator import OperatedHarness
from ..harness_with_saves import leave
from .test_tentative_restart import all_report, fail, trains_on


def asked(core=None, **fields):
    core = core or OperatedHarness().open()
    core.published(10)
    core.ask(Action.STOP, **{"code": 143, "waits": True, **fields})
    return core


def is_final(core):
    return core.order("n0").ends and not core.order("n0").tentative and core.outcome() is None


def finished(core):
    core.returns(*core.assigned, left=True)
    leave(core)
    while core.phase is not JobPhase.ENDED:
        core.wait()
    return core.finished


def test_the_job_ends_once_the_step_is_stored():
    core = asked()
    all_report(core, passed=20, uncompilable="SyntaxError")
    all_report(core, awaits_stop=21)
    assert core.outcome() is None
    core.published(21)
    assert is_final(core)
    end = finished(core)
    assert (end.code, end.reason, end.remarks) == (143, "perdure stop by ada", {})
    assert core.outcome() == Mentions("code 143", "step 21 is committed")


@pytest.mark.parametrize("forces", [False, True])
@pytest.mark.parametrize("then", ["exits", "stays", "failover"])
def test_the_command_waits_until_all_agents_have_exited(forces, then):
    core = asked(forces=forces)
    all_report(core, passed=20)
    core.published(21)
    all_report(core, awaits_stop=21)
    core.returns(*core.assigned, left=True)
    leave(core)
    core.link_lost("n0")
    core.do(Tick(), EXIT_S - 1)
    assert (core.outcome(), core.finished) == (None, None)
    if then == "exits":
        core.link_lost("n1")
    elif then == "stays":
        core.do(Tick(), 1.0)
    else:
        core.do(Opened("job", 1, 2, 2, core.settings))
    assert core.finished.code == 143
    assert core.outcome() == Mentions("step 21 is committed")
    assert core.outcome().endswith(": n1") == (then == "stays")


def test_a_job_waits_for_no_agent_unless_a_command_does():
    core = asked(forces=True, waits=False)
    core.returns(*core.assigned, left=True)
    leave(core)
    assert core.finished.code == 143


def test_a_stopped_job_waits_for_no_hot_spare():
    core = OperatedHarness(active_world_size=1).open()
    core.gone("n1/0")
    core.report("n1/0", generation=2, phase=SlotPhase.STARTING, exit=None)
    asked(core, forces=True)
    core.returns("n0/0", left=True)
    core.gone("n0/0", 0)
    assert (core.ending[0], core.logged("waiting")) == (143, [])


@pytest.mark.parametrize(("code", "command"), [(143, "perdure stop --force"), (75, "perdure stop --requeue --force")])
def test_a_failed_checkpoint_calls_the_stop_off(code, command):
    core = asked(code=code)
    all_report(core, passed=20)
    fail(core, 21)
    all_report(core, awaits_stop=21)
    assert trains_on(core)
    assert core.outcome() == Mentions("ERROR", "EDQUOT", command)
    assert not core.state.editions.ends_with_attempt


def test_a_directory_that_does_not_answer_calls_the_stop_off():
    core = asked()
    core.do(Tick(), 60.0)
    all_report(core, passed=20, unwritable="/old has not answered")
    assert trains_on(core)


def test_the_failed_save_of_a_framework_calls_the_stop_off():
    core = asked()
    core.do(CommandLimits(round=0, saves_itself=True))
    all_report(core, passed=20)
    core.report("n1/0", awaits_stop=0)
    core.do(FrameworkSave(round=0, step=21, directory="/old", error="ENOSPC"))
    core.report("n0/0", awaits_stop=0)
    assert trains_on(core)


def test_the_command_names_the_step_that_a_framework_has_saved():
    core = asked()
    core.do(CommandLimits(round=0, saves_itself=True))
    all_report(core, passed=20)
    core.do(FrameworkCheckpoint(step=21, round=0, seconds=1.0))
    all_report(core, awaits_stop=0)
    finished(core)
    assert core.outcome() == Mentions("step 21 is committed")


def test_an_earlier_failure_does_not_keep_a_loop_running_that_saves_after_the_stop():
    core = asked()
    fail(core, 15)
    all_report(core, passed=20)
    all_report(core, awaits_stop=0)
    assert is_final(core)


@pytest.mark.parametrize(
    "answer", [{"own_handler": True}, {"ignores_stop": True}, {"passed": -1, "unwritable": "full"}], ids=str
)
def test_ranks_that_cannot_wait_or_have_no_step_stop_as_after_a_signal(answer):
    core = asked()
    all_report(core, **{"passed": 20, **answer})
    assert is_final(core)


@pytest.mark.parametrize("is_failing", [False, True])
def test_slow_ranks_are_awaited_only_while_checkpoints_fail(is_failing):
    core = asked()
    if is_failing:
        fail(core, 15)
    all_report(core, passed=20)
    core.do(Tick(), 30.0)
    assert is_final(core) != is_failing


@pytest.mark.parametrize("event", ["fault", "requeue signal"])
def test_the_operators_code_survives(event):
    core = asked()
    if event == "requeue signal":
        core.do(StopAsked(75, "SIGUSR1"))
    core.fault("n0/0")
    assert (core.ending[0], core.outcome()) == (143, None)


@pytest.mark.parametrize("is_signal", [False, True])
def test_a_stop_that_cannot_wait_names_the_lost_steps(is_signal):
    core = asked(forces=not is_signal)
    if is_signal:
        core.stop()
    all_report(core, passed=20)
    fail(core, 21)
    end = finished(core)
    assert (end.code, end.remarks) == (143, {"lost_steps": "11 finished steps lost, up to step 21"})
    assert wording.ended(end) == Mentions("11 finished steps lost")

"""The controller passes long work on to all agents, and does not let `completion_timeout` expire during it."""

from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.messages.controller_agent import Activity

from ..harness import CoreHarness


def test_all_agents_learn_of_waiting_ranks_and_long_work():
    core = CoreHarness((2, 2)).form()
    core.report("n1/0", activity=Activity.WAITING)
    assert core.order("n0").waiting
    core.report("n0/0", activity=Activity.DECLARED)
    core.report("n0/1", activity=Activity.SETUP)
    assert core.order("n1").work is Activity.DECLARED
    core.report("n0/0", activity=Activity.NONE)
    assert core.order("n1").work is Activity.SETUP
    core.report("n1/0", activity=Activity.NONE)
    assert not core.order("n0").waiting


def test_the_completion_timeout_counts_from_the_end_of_declared_work():
    core = CoreHarness((2,)).form()
    core.returns("n0/1")
    core.report("n0/0", activity=Activity.DECLARED)
    core.wait()
    assert not core.state.round.faults.reports
    assert core.phase is JobPhase.COMPLETING
    core.now += 100
    core.report("n0/0", activity=Activity.NONE)
    ended = core.now
    core.wait()
    assert core.state.round.faults.reports
    assert core.now - ended >= core.settings.completion_timeout


def test_agents_learn_that_the_out_of_section_timeout_was_set_even_to_its_default():
    core = CoreHarness((2,)).form()
    assert not core.order("n0").given
    for name in ("rank_out_of_section_timeout", "section_warmup_timeout"):
        core.state.sources = {name: "perdure.toml"}
        core.do(Opened("job", 1, core.state.incarnation + 1, 1, core.settings))
        core.attach()
        assert core.order("n0").given == (name,)

"""A job with `--nnodes` grows when nodes join, up to its maximum."""

import pytest

from perdure.controller.core.policies.placement.spares import hot_spares
from perdure.controller.core.state.events import Opened, OperatorAsked
from perdure.protocol.config.knobs import OFF
from perdure.protocol.control.operator_request import Action, OperatorRequest

from .elastic_job import Elastic


def test_nodes_that_join_together_share_one_restart():
    core = Elastic()
    core.join("n1")
    assert not core.after(9)
    core.attach("n2")
    assert not core.after(5), "the ranks train on while new processes start"
    core.ready("n2")
    assert core.after(1) == "growing from 2 to 6 ranks with host1, host2 (grow_wait)"
    core.restart()
    assert (core.index, len(core.assigned), core.assigned[:2]) == (1, 6, ["n0/0", "n0/1"])
    assert not core.after(100)
    assert (core.state.budget.rank_faults, core.job.deadline()) == (0, None)


def test_the_last_missing_node_does_not_wait_for_others():
    core = Elastic(present=3)
    core.join("n3")
    assert core.after(1)


@pytest.mark.parametrize("given", [{"active_world_size": 4}, {"most": 2}])
def test_further_nodes_remain_hot_spares(given):
    core = Elastic(**given)
    core.join("n1", "n2")
    assert core.after(1)
    core.restart()
    core.join("n3")
    assert not core.after(100)
    assert (len(core.assigned), len(hot_spares(core.state))) == (4, 4)


@pytest.mark.parametrize("given", [{"grow_wait": OFF}, {"least": 0}, {"world_size_multiple_of": 4, "present": 2}])
def test_a_job_that_does_not_grow(given):
    core = Elastic(**given)
    core.join("n3")
    assert not core.after(100)
    assert (core.logged("planned"), core.job.deadline()) == ([], None)


def test_an_explicit_setting_applies_without_nnodes():
    core = Elastic(least=0, grow_wait=3.0)
    core.join("n1")
    assert core.after(3)


@pytest.mark.parametrize(("given", "why"), [({"save": None}, "no checkpoints"), ({"max_iterations": 1}, "last one")])
def test_a_job_that_cannot_restart_safely_logs_why(given, why):
    core = Elastic(**given)
    core.join("n1")
    assert not core.after(100)
    (line,) = core.logged("planned")
    assert line.startswith("not growing from 2 to 4 ranks")
    assert why in line


def test_an_unmodified_script_grows_as_under_torchrun():
    core = Elastic(plain=True, save=None)
    core.join("n1")
    assert core.after(10)
    assert core.order("n0").hold


def test_a_node_that_is_lost_again_causes_no_restart():
    core = Elastic()
    core.join("n1")
    core.silent("n1")
    assert not core.after(100)


def test_a_fault_during_the_wait_causes_the_only_restart():
    core = Elastic()
    core.join("n1")
    core.fault("n0/0")
    core.after(20)
    core.settle()
    assert (len(core.assigned), core.after(100)) == (4, "")


def test_a_new_controller_still_grows_the_job():
    core = Elastic()
    core.join("n1")
    core.do(Opened("job", 1, 2, 4, core.settings))
    core.attach("n0", "n1")
    assert core.after(10)


def test_a_node_beyond_a_fixed_number_trains_only_as_a_replacement_or_on_request():
    core = Elastic(present=4, least=2, most=2)
    assert len(core.assigned) == 4
    core.silent("n1")
    core.settle()
    assert (core.assigned, core.logged("smaller_world")) == (["n0/0", "n0/1", "n2/0", "n2/1"], [])
    core.do(OperatorAsked(OperatorRequest("1", Action.GROW, "ada")))
    core.restart()
    assert len(core.assigned) == 6

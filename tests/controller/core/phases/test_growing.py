"""A job with `--nnodes` grows when nodes join, up to its maximum."""

import msgspec
import pytest

from perdure.controller.core.state.events import Attached, InventoryReceived, Opened, OperatorAsked, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.config.knobs import OFF
from perdure.protocol.control.operator_request import Action, OperatorRequest

from ..harness import RANK, CoreHarness


class Elastic(CoreHarness):
    """Four nodes of two slots with --nnodes=LEAST:MOST, of which `present` have started to train."""

    def __init__(self, present=1, least=1, most=4, *, plain=False, **given):
        given = {"save": "/ckpt", "elastic_wait": 1.0, **given}
        super().__init__((2,) * 4, msgspec.structs.replace(RANK, **given), expected=0)
        self.state.sources = dict.fromkeys(given, "perdure.toml")
        self.nnodes = {"min_agents": least, "expected": most}
        self.states = {slot: msgspec.structs.replace(state, plain=plain) for slot, state in self.states.items()}
        first = list(self.nodes)[:present]
        self.attach(*first)
        self.ready(*first)
        while self.phase is not JobPhase.RUNNING:
            self.wait()
        self.enter(*self.seats)

    def attach(self, *agents):
        for agent in agents:
            self.do(Attached(self.hello(agent, **self.nnodes)))
            self.do(InventoryReceived(agent, f"tcp://{agent}", ()))

    def ready(self, *agents):
        self.gate(*(f"{agent}/{index}" for agent in agents for index in (0, 1)))

    def join(self, *agents):
        self.attach(*agents)
        self.ready(*agents)

    def after(self, seconds):
        self.do(Tick(), seconds)
        return self.state.stop.planned

    def restart(self):
        seats = self.seats
        for slot in seats:
            self.passed(slot, 7)
        self.returns(*seats, left=True)
        self.gate(*seats)
        self.enter(*self.seats)


def test_nodes_that_join_together_share_one_restart():
    core = Elastic()
    core.join("n1")
    assert not core.after(9)
    core.attach("n2")
    assert not core.after(5), "the ranks train on while new processes start"
    core.ready("n2")
    assert core.after(1) == "growing from 2 to 6 ranks with host1, host2 (grow_wait)"
    core.restart()
    assert (core.index, len(core.seats), core.seats[:2]) == (1, 6, ["n0/0", "n0/1"])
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
    assert (len(core.seats), len(core.state.reserves)) == (4, 4)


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
    assert (len(core.seats), core.after(100)) == (4, "")


def test_a_new_controller_still_grows_the_job():
    core = Elastic()
    core.join("n1")
    core.do(Opened("job", 1, 2, 4, core.settings))
    core.attach("n0", "n1")
    assert core.after(10)


def test_a_node_beyond_a_fixed_number_trains_only_as_a_replacement_or_on_request():
    core = Elastic(present=4, least=2, most=2)
    assert len(core.seats) == 4
    core.silent("n1")
    core.settle()
    assert (core.seats, core.logged("smaller_world")) == (["n0/0", "n0/1", "n2/0", "n2/1"], [])
    core.do(OperatorAsked(OperatorRequest("1", Action.GROW, "ada")))
    core.restart()
    assert len(core.seats) == 6

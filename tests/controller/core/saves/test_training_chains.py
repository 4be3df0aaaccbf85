"""An element of a job array continues its sibling's training only if they run in turn, and it is unfinished."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import InventoryReceived
from perdure.protocol.control.script_requests import MEGATRON_BLOCKS
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.training import TrainingRecord, TrainingScan

from ..harness_with_operator import OperatedHarness

KILLED = TrainingRecord(77, "/old", element="80_1%1")
STOPPED = replace(KILLED, has_ended=True, ended_early=True)
FINISHED = replace(KILLED, has_ended=True)


class Element(OperatedHarness):
    def __init__(self, element, stored, **knobs):
        super().__init__(stored, **knobs)
        self.element = element

    def take_stock(self, agent, included_step=None):
        scan = TrainingScan(77, "/old", "/old", self.stored, element=self.element)
        self.do(InventoryReceived(agent, f"tcp://{agent}", (), training=scan))


@pytest.mark.parametrize(
    ("element", "stored", "lines"), [("80_2%1", KILLED, 1), ("80_2%1", STOPPED, 1), ("80_1", FINISHED, 0)]
)
def test_an_unfinished_training_or_the_elements_own_continues(element, stored, lines):
    core = Element(element, stored).open()
    assert core.logged("training") == ["continuing the unfinished training of array element 80_1 in /old"] * lines
    assert core.orders("n0").training.id == stored.id


@pytest.mark.parametrize(
    ("element", "stored", "why"), [("80_2%1", FINISHED, "has finished"), ("80_2", STOPPED, "one element at a time")]
)
def test_a_finished_training_and_a_sweep_are_refused(element, stored, why):
    core = Element(element, stored)
    core.arrive()
    assert core.ending[0] == ExitCode.DIRECTORY_IN_USE
    assert why in core.ending[1]
    assert core.orders("n0").training is None, "the next element finds the same record"


def test_an_element_is_requeued_only_if_it_needs_the_answer_that_slurm_has_not_given():
    sibling = Element("80_2%?", STOPPED, num_job_retries_on_failure=2)
    sibling.arrive()
    assert sibling.ending[0] == ExitCode.REQUEUE
    assert sibling.orders("n0").training is None
    for stored in (None, STOPPED):
        assert Element("80_1%?", stored).open().orders("n0").training.element == "80_1"


@pytest.mark.parametrize(
    ("code", "is_stop", "is_finished"), [(0, False, True), (0, True, False), (143, True, False), (1, False, False)]
)
def test_only_a_job_that_completes_by_itself_finishes_the_training(code, is_stop, is_finished):
    core = Element("80_1%1", None).open()
    if is_stop:
        core.stop(code)
    core.state.end(code, "ended")
    core.wait()
    assert bool(core.orders("n0").training.sibling_refusal("80_2%1")) == is_finished


@pytest.mark.parametrize(("step", "is_finished"), [(10, False), (12, True)])
def test_exit_interval_leaves_the_training_unfinished(step, is_finished):
    core = Element("80_1%1", None, exit_interval=5).open()
    core.published(step)
    core.state.end(0, "completed")
    core.wait()
    assert bool(core.orders("n0").training.sibling_refusal("80_2%1")) == is_finished


def test_megatron_decides_by_itself_whether_a_chain_has_finished():
    core = Element("80_2%1", FINISHED)
    core.state.script.asked = {MEGATRON_BLOCKS: ""}
    core.open()
    assert core.orders("n0").training.id == FINISHED.id

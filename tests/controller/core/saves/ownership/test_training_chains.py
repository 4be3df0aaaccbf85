"""An element of a job array continues its sibling's training only if they run in turn, and it is unfinished."""

import pytest
from msgspec.structs import replace

from perdure.protocol.control.script_requests import MEGATRON_BLOCKS, TrainingPhase
from perdure.protocol.exit_codes import ExitCode

from .....mentions import Mentions
from ..chains import FINISHED, KILLED, Element

STOPPED = replace(KILLED, has_ended=True, ended_early=True)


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


def followers(record):
    """Return which next elements continue: one with the same arguments, and one with others."""
    elements = {"same": Element("80_2%1", record), "other": Element("80_2%1", record, "--lr 2")}
    for core in elements.values():
        core.arrive()
    return [name for name, core in elements.items() if core.state.code != ExitCode.DIRECTORY_IN_USE]


@pytest.mark.parametrize(
    ("stop", "code", "expected"),
    [
        (None, 0, []),
        (None, 1, ["same"]),
        (None, 75, ["same"]),
        (0, 99, ["same"]),
        *((code, code, ["same", "other"]) for code in (0, 75, 143)),
    ],
)
def test_other_arguments_continue_after_an_orderly_stop_but_not_after_a_failure(stop, code, expected):
    core = Element("80_1%1", None).open()
    if stop is not None:
        core.stop(stop)
    core.state.end(code, "ended")
    core.wait()
    assert followers(core.record) == expected


@pytest.mark.parametrize("before", [None, STOPPED, replace(STOPPED, is_paused=True)])
def test_other_arguments_continue_a_killed_sibling_with_a_warning(before):
    killed = Element("80_1%1", before).open()
    killed.published(4)
    assert followers(killed.record) == ["same", "other"]
    assert Element("80_2%1", killed.record, "--lr 2").open().warnings == [Mentions("80_1", "killed", "(--lr)")]
    assert Element("80_2%1", killed.record).open().warnings == []
    assert Element("80_1%1", killed.record, "--lr 2").open().warnings == []


@pytest.mark.parametrize(
    ("exit_step", "has_ended", "expected"), [(10, False, ["same", "other"]), (10, True, []), (0, False, [])]
)
def test_the_ranks_report_whether_exit_interval_has_left_steps(exit_step, has_ended, expected):
    core = Element("80_1%1", None, exit_interval=5).open()
    core.do(TrainingPhase(0, False, 0))
    core.published(10)
    if has_ended:
        core.do(TrainingPhase(0, True, 10))
    assert followers(core.complete(exit_step).record) == expected


def test_megatron_decides_by_itself_whether_a_chain_has_finished():
    core = Element("80_2%1", replace(FINISHED, launch="another"))
    core.state.script.asked = {MEGATRON_BLOCKS: ""}
    core.open()
    assert core.orders("n0").training.id == FINISHED.id

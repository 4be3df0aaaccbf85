"""Rejected results are counted by device, and a device that a rerun has corrected twice gives way to a hot spare."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.moves.unreliable_devices import COLLECT_S
from perdure.controller.core.state.events import Tick
from perdure.protocol.reports.checked_step import CheckedStep, Rejection

from .....mentions import Mentions
from ...harness import RANK, last_line
from ...harness_with_saves import SavingHarness

LOSS = Rejection("loss", "nan", "nan", "")
NORM = replace(LOSS, check="norm")


def job(nodes=3, save="/save"):
    return SavingHarness((1,) * nodes, replace(RANK, active_world_size=2, save=save)).open()


def reject(core, step, **by_node):
    for node, rejected in by_node.items():
        core.report(f"{node}/0", checked=CheckedStep(core.index, step, f"GPU-{node}", rejected))
    core.do(Tick(), after_s=COLLECT_S + 0.1)


def excluded(core):
    return [record.slot for record in core.state.roster.slots() if record.is_excluded]


def test_the_second_correction_plans_a_restart_without_the_cause_although_its_victim_reports_first():
    core = job()
    reject(core, 4, n0=(NORM,), n1=(LOSS, NORM))
    assert excluded(core) == []
    reject(core, 8, n0=(NORM,), n1=(LOSS, NORM))
    assert excluded(core) == ["n1/0"]
    assert core.state.stop.planned == Mentions("n1/0", "2 times")
    assert core.state.training.remarks == {"rejected_results": "rejected results: 2 on n1/0 (GPU-n1)"}


@pytest.mark.parametrize(
    "steps",
    [
        [{"n0": (LOSS,)}, {"n1": (LOSS,)}],
        [{"n0": (NORM,), "n1": (NORM,)}] * 2,
        [{"n0": (replace(LOSS, again="1e9", harmless=True),)}] * 2,
    ],
    ids=["two devices", "all ranks", "reproducible"],
)
def test_no_device_leaves_without_two_errors_of_its_own(steps):
    core = job(nodes=4)
    for step, by_node in enumerate(steps, 1):
        reject(core, step, **by_node)
    assert excluded(core) == []


def test_without_a_spare_the_device_stays_and_the_last_line_counts_even_its_last_step():
    core = job(nodes=2)
    for step in (1, 2, 3):
        reject(core, step, n1=(LOSS,))
    core.report("n1/0", checked=CheckedStep(0, 4, "GPU-n1", (LOSS,)))
    assert core.logged("suspect") == [Mentions("n1/0", "no hot spare")]
    assert last_line(core) == Mentions("code 0", "4 on n1/0")


def test_a_job_without_checkpoints_waits_for_its_next_restart():
    core = job(save=None)
    for step in (1, 2):
        reject(core, step, n1=(LOSS,))
    assert not core.state.stop.planned
    core.restart("n0/0")
    assert core.assigned == ["n0/0", "n2/0"]

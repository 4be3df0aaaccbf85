"""Which ranks of a pipeline are suspected of a rejected result, and which slots leave for it."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.moves.unreliable_devices import COLLECT_S
from perdure.controller.core.state.events import Tick
from perdure.protocol.control.script_requests import GROUP_SIZE
from perdure.protocol.reports.checked_step import ORIGIN, CheckedStep, Rejection, StageRole

from .....mentions import Mentions
from ...agents.rejections import NAN, STEP, check, diagnoses, job, reject
from ...harness import RANK
from ...harness_with_saves import SavingHarness
from ...replicas.test_comparison import HashedRanks

BEGINS = Rejection(ORIGIN, "the forward pass of stage 0", "nan", "nan", is_origin=True)
NORM = replace(NAN, check="norm")
BYSTANDER = {"role": StageRole.BYSTANDER}
PEER = {"role": StageRole.PEER}
NODES = replace(RANK, granularity="node", active_world_size=4)


def fail(core, reports):
    """End the round. `reports` has the rejected results and further fields of a report, by rank and in their order."""
    assigned = core.assigned
    for rank, (rejected, fields) in reports.items():
        core.report(
            assigned[rank], checked=CheckedStep(core.index, STEP, f"gpu of {assigned[rank]}", rejected, **fields)
        )
    for rank in dict.fromkeys((*reports, *range(len(assigned)))):
        if rank in reports and "role" not in reports[rank][1]:
            core.fault(assigned[rank], error="ResultRejected", step=STEP)
        else:
            core.fault(assigned[rank], error="PeerResultRejected", peer_error=True, step=STEP)
    core.settle()


def excluded(core):
    return [record.slot for record in core.state.roster.slots() if record.is_excluded]


def counts(core):
    core.do(Tick(), after_s=COLLECT_S + 0.1)
    return core.state.training.remarks["rejected_results"]


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_the_spare_the_root_cause_and_the_count_follow_the_origin(order):
    core = job((1,) * 4, replace(RANK, active_world_size=3))
    reports = {0: ((replace(NAN, check="bucket"), NORM), PEER), 1: ((BEGINS, NORM), {}), 2: ((NAN, NORM), BYSTANDER)}
    fail(core, {rank: reports[rank] for rank in order})
    assert core.assigned == ["n0/0", "n3/0", "n2/0"]
    assert core.logged("recovered") == [Mentions("after rank 1 (n1/0)")]
    assert counts(core) == "rejected results: 1 on n1/0"


def test_without_a_pipeline_the_root_cause_is_the_suspect_and_not_the_first_to_report():
    core = job()
    fail(core, {0: ((NORM,), {}), 1: ((NAN, NORM), {})})
    assert core.logged("recovered") == [Mentions("n2/0 takes rank 1", "after rank 1 (n1/0)")]


def test_all_ranks_of_the_origin_leave_although_another_check_has_failed_on_fewer():
    core = job((2, 2, 2), replace(RANK, active_world_size=4))
    fail(core, {0: ((BEGINS,), {}), 1: ((BEGINS, NORM), {}), 2: ((NAN,), BYSTANDER)})
    assert excluded(core) == ["n0/0", "n0/1"]
    check(core, "n2/0")
    assert core.logged("result")[-1] == Mentions("n0/0", "or the device of another suspect")


def test_an_origin_that_recurs_on_another_node_clears_the_hardware_and_readmits_the_whole_node():
    core = job((2, 2, 2), NODES)
    reports = {0: ((NORM,), PEER), 1: ((BEGINS, NORM), {}), 2: ((NAN,), BYSTANDER)}
    fail(core, reports)
    assert (core.assigned, excluded(core)) == (["n2/0", "n2/1", "n1/0", "n1/1"], ["n0/0", "n0/1"])
    fail(core, reports)
    assert Mentions("the hardware is not the cause") in core.logged("result")
    assert excluded(core) == []


@pytest.mark.parametrize(
    ("reports", "kept"),
    [
        ({0: ((NORM,), {"pipeline": (0, 1)}), 1: ((NAN,), BYSTANDER)}, "rank 1 is"),
        ({1: ((NAN,), {"pipeline": (0, 1)})}, "rank 0 is"),
        ({0: ((BEGINS, NORM), {}), 1: ((NORM,), PEER)}, "rank 1 is"),
    ],
    ids=["a spike on all stages", "a spike in the loss", "an expert on another node"],
)
def test_without_an_origin_the_suspects_that_have_kept_their_gpu_are_named(reports, kept):
    core = job()
    fail(core, reports)
    assert core.assigned[min(reports)] == "n2/0"
    fail(core, reports)
    assert Mentions("on another device too", kept, "kept its device") in core.logged("result")
    assert Mentions("hardware is not") not in core.logged("result")
    assert core.ending == (17, Mentions(kept, "may be faulty"))


def test_an_origin_on_several_nodes_is_only_a_suspected_stage():
    core = job((1,) * 5, replace(RANK, active_world_size=3))
    reports = {0: ((BEGINS, NORM), {}), 1: ((BEGINS, NORM), {}), 2: ((NAN,), BYSTANDER)}
    fail(core, reports)
    assert excluded(core) == ["n0/0", "n1/0"]
    fail(core, reports)
    assert core.ending == (17, Mentions("rank 2 is a suspect"))


def test_a_job_without_spares_for_all_suspects_names_them():
    core = job((1,) * 4, replace(RANK, active_world_size=3))
    for _ in range(2):
        fail(core, {0: ((BEGINS,), {}), 1: ((BEGINS,), {}), 2: ((NAN,), BYSTANDER)})
    assert core.ending == (16, Mentions("ranks 0-2 are suspects and have kept their devices"))


def test_a_transient_error_of_an_unknown_stage_counts_for_no_device():
    core = job()
    for step in (1, 2):
        checked = CheckedStep(0, step, "gpu", (replace(NAN, again=""),), role=StageRole.UNKNOWN)
        core.report("n1/0", checked=checked)
        assert counts(core) == f"rejected results: {step} on an unknown pipeline stage"
    assert core.logged("result") == [Mentions("cannot tell")] * 2
    assert excluded(core) == []


def test_the_node_of_a_faulty_gpu_stays_out_as_a_whole():
    core = job((2, 2, 2), NODES)
    reject(core, "n1/1")
    assert core.assigned == ["n0/0", "n0/1", "n2/0", "n2/1"]
    check(core, "n2/1")
    assert (diagnoses(core), excluded(core)) == (["persistent"], ["n1/0", "n1/1"])


@pytest.mark.parametrize(
    ("layout", "sizes", "spare", "warns"),
    [
        ((2, 2, 1), None, "n2/0", True),
        ((2, 2, 1), {GROUP_SIZE: 2}, "n2/0", True),
        ((2, 2, 1), {GROUP_SIZE: 1}, "n2/0", False),
        ((2, 3), None, "n1/2", False),
    ],
)
def test_without_a_spare_node_one_rank_moves_with_a_warning_if_that_splits_a_group(layout, sizes, spare, warns):
    core = job(layout, NODES)
    core.state.script.asked = sizes or {}
    reject(core, "n1/1")
    assert core.assigned == ["n0/0", "n0/1", "n1/0", spare]
    assert (Mentions("only rank 3", "splits") in core.logged("suspect")) == warns


def test_the_neighbours_of_a_faulty_gpu_are_the_last_spares():
    core = job((2, 2, 2), NODES)
    reject(core, "n1/1")
    check(core, "n2/1")
    reject(core, "n0/1", step=50)
    assert core.assigned == ["n0/0", "n1/0", "n2/0", "n2/1"]


def test_the_neighbours_of_a_faulty_gpu_keep_the_job_from_ending():
    core = job((2, 2, 2), replace(NODES, min_world_size=3))
    reject(core, "n1/1")
    check(core, "n2/1")
    core.gone("n0/0")
    core.settle()
    assert sorted(core.assigned) == ["n1/0", "n2/0", "n2/1"]


def test_an_origin_right_after_a_resume_quarantines_no_checkpoint():
    core = SavingHarness((2, 2, 2), replace(NODES, save="/save")).open()
    core.published(2)
    core.published(STEP - 1)
    core.restart()
    fail(core, {0: ((BEGINS,), {}), 1: ((BEGINS,), {}), 2: ((NAN,), BYSTANDER)})
    assert (core.state.round.resumed_step, core.assigned[:2]) == (STEP - 1, ["n2/0", "n2/1"])


def test_with_data_parallelism_alone_a_recurring_loss_clears_the_hardware():
    core = job()
    for _ in range(2):
        fail(core, {0: ((NORM,), {}), 1: ((NAN, NORM), {})})
    assert Mentions("the hardware is not the cause") in core.logged("result")


def test_a_cleared_gpu_returns_although_its_neighbour_is_faulty():
    core = job((4,), replace(NODES, active_world_size=2))
    reject(core, "n0/0")
    check(core, core.assigned[0])
    reject(core, "n0/1", step=STEP + 1)
    check(core, core.assigned[1], NAN, step=STEP + 1)
    assert excluded(core) == ["n0/0"]


def test_a_second_mismatch_of_replicas_moves_the_whole_node():
    core = job((2, 2, 2), NODES)
    for step in (11, 21):
        HashedRanks(core).begin("aaaa").report(step, "aaaa", {3: 1})
        core.settle()
    assert core.assigned == ["n0/0", "n0/1", "n2/0", "n2/1"]


@pytest.mark.parametrize("transient", [False, True])
def test_a_step_that_two_devices_reject_alike_counts_for_neither(transient):
    core = job()
    if transient:
        check(core, "n1/0", replace(NAN, again=""), step=1)
    reject(core, "n1/0")
    assert counts(core) == f"rejected results: {1 + transient} on n1/0"
    reject(core, "n2/0")
    assert core.ending[0] == 17
    remark = core.state.training.remarks.get("rejected_results")
    assert remark == ("rejected results: 1 on n1/0" if transient else None)

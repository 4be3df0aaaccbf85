"""Scripts that have read RANK, and hot spares that wait in their function."""

from collections import Counter

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.roster import SlotStatus
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.names import RESERVE
from perdure.protocol.reports.spares import SpareMode
from perdure.protocol.settings import Settings

from ...harness import RANK, CoreHarness


def with_two_spares():
    return CoreHarness((1, 1, 1, 1), replace(RANK, active_world_size=2)).form()


def test_the_round_waits_for_the_spare_that_starts_again_and_leaves_the_others_alone():
    core = with_two_spares()
    for slot, rank in {"n0/0": 0, "n1/0": 1, "n2/0": RESERVE, "n3/0": RESERVE}.items():
        core.report(slot, fixed_rank=rank)
    core.gone("n0/0")
    core.reach_barrier("n1/0")
    while not core.order("n2").start_ranks:
        core.wait()
    assert core.order("n2").start_ranks == {"n2/0": 0}
    core.now += 2 * core.settings.recovery_timeout
    core.gone("n2/0", killed_by="replaced")
    assert core.phase is JobPhase.PLANNING
    core.respawn("n2/0")
    assert (core.index, core.assigned) == (1, ["n2/0", "n1/0"])
    core.enter(*core.assigned)
    assert "delay after repeated faults" not in core.logged("recovered")[-1]
    assert not any(core.order(agent).kill or core.order(agent).start_ranks for agent in ("n1", "n2", "n3"))


def released():
    core = with_two_spares()
    for slot in core.states:
        core.report(slot, spare_mode=SpareMode.WAITS)
    core.returns(*core.assigned)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
    return core


def test_the_job_ends_with_its_ranks_although_a_spare_is_still_starting():
    core = released()
    core.report("n3/0", generation=2, phase=SlotPhase.STARTING)
    for slot in core.assigned:
        core.gone(slot, 0)
    assert core.ending == (0, "completed")
    core.gone("n2/0", 16)
    assert core.ending == (0, "completed")


def test_a_spare_that_is_slow_or_fails_between_two_functions_does_not_concern_the_job():
    core = released()
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.AT_BARRIER)
    assert (core.phase, core.index) == (JobPhase.RUNNING, 1)
    core.enter(*core.assigned)
    core.report("n2/0", phase=SlotPhase.OUTSIDE, functions=1)
    core.gone("n2/0", 1)
    core.returns(*core.assigned)
    for slot in core.assigned:
        core.gone(slot, 0)
    assert core.ending == (0, "completed")


# ---- restarts that replace all processes ----------------------------------------------------------------------

NODES = Settings(active_world_size=4, min_world_size=4, num_job_retries_on_failure=0)


class ReadsRank(CoreHarness):
    """A job on nodes of two slots, whose script reads RANK before a training that needs new processes."""

    is_single_use = True

    def __init__(self, nodes=3, settings=NODES):
        super().__init__((2,) * nodes, settings)
        self.form()
        self.starts = Counter()
        self.rank_variables = dict.fromkeys(self.states, RESERVE) | {
            slot: rank for rank, slot in enumerate(self.assigned)
        }
        for slot, rank in self.rank_variables.items():
            self.report(slot, fixed_rank=rank, step=5)

    def leave_round(self):
        self.reach_barrier(*[self.assigned[rank] for rank in sorted(self.state.round.to_settle)])

    def start_ordered(self, *, stuck=()):
        """Act as the agents do, but leave the new processes in their set-up. Return their RANK by slot."""
        started = {}
        for record in list(self.state.roster.slots()):
            slot = record.slot
            if record.standing is not SlotStatus.AWAITED or slot in stuck:
                continue
            rank = self.order(record.agent.name).start_ranks.get(slot, self.state.round.rank_of.get(record, RESERVE))
            if record.state.phase is not SlotPhase.GONE:
                self.gone(slot, killed_by="replaced")
            self.states[slot] = SlotState(slot, record.index, record.wanted, SlotPhase.STARTING)
            self.report(slot)
            self.starts[slot] += 1
            started[slot] = self.rank_variables[slot] = rank
        return started

    def finish_setup(self, *slots):
        for slot in slots:
            self._reach_barrier(slot, fixed_rank=self.rank_variables[slot])

    def kill_rank(self, slot):
        self.gone(slot)
        self.start_ordered()
        self.leave_round()

    def let_pass(self, seconds):
        self.do(Tick(), seconds)


ON_THE_SPARE = {"n0/0": 0, "n0/1": 1, "n2/0": 2, "n2/1": 3}


@pytest.mark.parametrize("order", ["n1 n0 n2", "n1 n2 n0", "n2 n1 n0", "n0 n2"])
def test_a_spare_starts_with_the_survivors_whichever_node_is_ready_first(order):
    core = ReadsRank()
    core.kill_rank("n1/1")
    assert core.start_ordered().items() >= ON_THE_SPARE.items()
    for node in order.split():
        assert core.phase is JobPhase.PLANNING
        core.let_pass(3 * core.settings.recovery_timeout)
        core.finish_setup(f"{node}/0", f"{node}/1")
        assert not core.start_ordered()
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))
    assert set(core.starts.values()) == {1}
    assert not any(core.order(agent).start_ranks for agent in core.nodes)


@pytest.mark.parametrize("mode", ["single use", "process"])
def test_a_spare_for_a_lost_node_starts_with_the_survivors(mode, monkeypatch):
    settings = NODES
    if mode == "process":
        monkeypatch.setattr(ReadsRank, "is_single_use", False)
        settings = replace(NODES, restart_mode="process")
    core = ReadsRank(settings=settings)
    core.silent("n1")
    core.leave_round()
    assert core.start_ordered() == ON_THE_SPARE
    core.finish_setup(*ON_THE_SPARE)
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_an_exception_moves_no_rank_although_the_spare_is_ready_long_before_a_survivor():
    core = ReadsRank()
    before = core.assigned
    core.fault("n1/0")
    core.leave_round()
    assert list(core.start_ordered()) == before
    core.finish_setup("n1/0", "n1/1")
    core.let_pass(10 * core.settings.recovery_timeout)
    assert not core.start_ordered()
    core.finish_setup("n0/0", "n0/1")
    assert (core.index, core.assigned) == (1, before)


def test_without_a_spare_the_killed_ranks_replacement_is_not_started_again():
    core = ReadsRank(nodes=2)
    before = core.assigned
    core.kill_rank("n1/1")
    core.start_ordered()
    core.finish_setup(*before)
    assert (core.index, core.assigned) == (1, before)
    assert core.starts == dict.fromkeys(before, 1)


def test_the_survivors_of_a_shrinking_job_start_with_their_new_ranks():
    core = ReadsRank(settings=Settings(min_world_size=4, num_job_retries_on_failure=0))
    core.silent("n0")
    core.leave_round()
    started = core.start_ordered()
    core.finish_setup(*started)
    assert started == {slot: rank for rank, slot in enumerate(core.assigned)}
    assert (core.index, len(started), started["n1/0"]) == (1, 4, 2)


def test_a_node_that_is_lost_during_the_set_up_is_replaced_at_once():
    core = ReadsRank()
    core.fault("n0/0")
    core.leave_round()
    core.start_ordered()
    core.silent("n1")
    assert core.start_ordered() == {"n2/0": 2, "n2/1": 3}
    core.finish_setup(*ON_THE_SPARE)
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_the_ranks_return_to_the_blamed_node_if_the_spare_is_lost_during_the_set_up():
    core = ReadsRank()
    before = core.assigned
    core.kill_rank("n1/1")
    core.start_ordered()
    core.silent("n2")
    assert not core.start_ordered()
    core.finish_setup(*before)
    assert (core.index, core.assigned) == (1, before)


def test_the_spare_starts_at_once_if_a_survivors_new_process_dies():
    core = ReadsRank()
    core.fault("n0/0")
    core.leave_round()
    core.start_ordered()
    core.gone("n1/1")
    assert core.start_ordered().items() >= {"n2/0": 2, "n2/1": 3}.items()
    core.finish_setup(*ON_THE_SPARE)
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_a_new_process_that_dies_starts_again_with_its_rank_if_no_spare_is_left():
    core = ReadsRank()
    core.silent("n1")
    core.leave_round()
    core.start_ordered()
    core.gone("n2/1")
    assert core.start_ordered() == {"n2/1": 3}
    core.finish_setup(*ON_THE_SPARE)
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_the_spare_replaces_a_survivor_whose_old_process_does_not_exit():
    core = ReadsRank()
    core.fault("n1/0")
    core.leave_round()
    core.finish_setup(*core.start_ordered(stuck=["n1/0"]))
    core.let_pass(core.settings.recovery_timeout)
    assert core.start_ordered(stuck=["n1/0"]) == {"n2/0": 2, "n2/1": 3}
    core.finish_setup("n2/0", "n2/1")
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_the_spare_replaces_a_survivor_that_hangs_in_its_set_up():
    core = ReadsRank()
    core.fault("n1/0")
    core.leave_round()
    core.start_ordered()
    core.finish_setup("n0/0", "n0/1", "n1/1")
    core.let_pass(core.settings.startup_timeout)
    assert core.start_ordered() == {"n2/0": 2, "n2/1": 3}
    core.finish_setup("n2/0", "n2/1")
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))


def test_a_spare_keeps_its_process_if_the_script_has_not_read_rank():
    core = ReadsRank()
    for slot in core.states:
        core.report(slot, fixed_rank=None)
    core.silent("n1")
    core.leave_round()
    core.renew()
    assert (core.index, core.assigned) == (1, list(ON_THE_SPARE))
    assert core.states["n2/0"].generation == 1

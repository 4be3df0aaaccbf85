"""The search for a bad path that no error names."""

import msgspec
import pytest

from perdure.controller.core.policies.nodes.pair_test import AFTER_S
from perdure.controller.core.policies.retries.infrastructure import OUTAGE_WINDOW_S
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.history.waits import waiting_for
from perdure.controller.journal.snapshot import decode_state, encode_state
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.pair_test import EndResult, EndState, PairReport
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import CoreHarness
from ..failing_nodes import excluded
from ..retries.test_infrastructure import NETWORK, STALE, STEP, Cluster, bad_path, outage, wait_in_one_collective

TIMEOUT = "no result within 20 s"
FULL_GPU = "CUDA error: out of memory"


class Fabric(Cluster):
    """A cluster whose agents answer the pair test while the job waits for its next round."""

    answers_orders = True

    def __init__(self, *bad, **options):
        self.is_bad = lambda one, other: one in bad or other in bad
        self.broken = set()
        self.mute = set()
        self.trials = {}
        """The links of each trial, as the agents and the local rank of their ends."""
        self.tested_at = []
        super().__init__(**options)

    def hello(self, agent, /, **changes):
        return super().hello(agent, pair_backend="nccl", **changes)

    @property
    def orders(self):
        orders = {agent: self.order(agent).pair_test for agent in self.nodes}
        return {agent: order for agent, order in orders.items() if order is not None}

    def answer_step(self):
        orders = self.orders
        links = {}
        for agent, order in orders.items():
            for end in order.ends:
                links.setdefault(end.link, []).append((agent, end.index))
            self.trials.setdefault(order.trial, links)
        self.tested_at.append(self.now)
        for agent, order in orders.items():
            if agent not in self.mute:
                results = tuple(self._result(agent, end, links[end.link]) for end in order.ends)
                self.do(PairReport(agent, order.trial, results, order.is_start))
        if self.mute & orders.keys():
            self.wait()

    def _result(self, agent, end, link):
        if agent in self.broken:
            return EndResult(end.link, EndState.BROKEN, error=FULL_GPU)
        if end.store is None:
            return EndResult(end.link, EndState.READY, port=7000 + end.link)
        (one, _), (other, _) = link
        # A process also times out if its peer is gone.
        if self.is_bad(one, other) or {one, other} & (self.mute | self.broken):
            return EndResult(end.link, EndState.FAILED, error=TIMEOUT)
        return EndResult(end.link, EndState.PASSED)

    def settle(self):
        self.reach_barrier(*[self.state.round.assignments[rank].slot for rank in sorted(self.state.round.to_settle)])
        self.renew()
        while self.phase is JobPhase.PLANNING:
            if not self.state.pair_test.is_running:
                self.wait()
            elif self.answers_orders:
                self.answer_step()
            else:
                return
        if self.phase is JobPhase.RUNNING:
            self.enter(*self.assigned)

    def hang(self):
        wait_in_one_collective(self, reporters=self.world[:2], in_collective=True)

    def hang_while_on(self, *agents):
        while self.phase is JobPhase.RUNNING and set(agents) & set(self.world):
            self.hang()

    def hang_until_the_test(self):
        self.answers_orders = False
        self.hang()
        self.hang()
        assert self.state.pair_test.is_running
        self.answers_orders = True

    @property
    def suspects(self):
        lines = [line for line in self.commands if isinstance(line, Log) and line.event == "pair_test"]
        _, result = lines
        return result.fields["suspects"]


@pytest.mark.parametrize("nodes", [2, 3, 4, 7, 8])
def test_any_node_on_whose_path_all_ranks_hang_sits_out(nodes):
    for number in range(nodes):
        core = Fabric(f"n{number}", nodes=nodes)
        core.hang_while_on(f"n{number}")
        assert (core.phase, core.index, core.suspects) == (JobPhase.RUNNING, 2, [f"host{number}"])
        assert core.logged("sit_out") == [Mentions(f"host{number}", "pair test")]
        assert (excluded(core), core.logged("suspect"), core.orders) == ({f"n{number}"}, [], {})


@pytest.mark.parametrize("nodes", [2, 3, 8, 9])
def test_the_first_trial_joins_every_gpu_to_its_like_on_another_node(nodes):
    core = Fabric("n1", nodes=nodes)
    core.hang_while_on("n1")
    first, second = core.trials.values()
    assert {f"{agent}/{index}" for link in first.values() for agent, index in link} == set(core.states)
    for links in (first, second):
        assert all(one != other and index == same for (one, index), (other, same) in links.values())
        ends = [end for link in links.values() for end in link]
        assert max(map(ends.count, ends)) <= 3, "each end takes the memory of a CUDA context"


def test_the_second_step_names_the_store_of_each_links_first_end():
    core = Fabric(nodes=3)
    core.hang_until_the_test()
    assert waiting_for(core.state, awaits_first_step=False) == Mentions("pairs")
    core.answer_step()
    stores = [(end.link, end.rank, end.store) for end in core.orders["n1"].ends if end.index == 0]
    assert stores == [(0, 1, ("10.0.0.1", 7000)), (2, 0, ("10.0.0.2", 7002))]


def test_without_a_spare_the_requeue_avoids_the_suspect():
    core = Fabric("n3", spares=0)
    core.hang_while_on("n3")
    assert (core.ending[0], core.index, excluded(core)) == (ExitCode.REQUEUE, 2, {"n3"})


def test_a_path_that_only_its_healthy_end_reports_is_found_before_a_blind_requeue():
    core = Fabric("n3")
    core.fail_while(bad_path(core, "n3", ["sender"]))
    assert (core.phase, core.suspects, excluded(core)) == (JobPhase.RUNNING, ["host3"], {"n3"})
    assert "n2" in core.world


def test_the_suspect_is_avoided_although_an_earlier_requeue_has_avoided_its_healthy_sender():
    first = Fabric("n3", spares=0)
    first.fail_while(bad_path(first, "n3", ["sender"]))
    assert (first.trials, excluded(first)) == ({}, {"n2"}), "a job with a suspect runs no test"
    past = msgspec.json.decode(msgspec.json.encode(first.state.past), type=AttemptCarryover)
    core = Fabric("n3", spares=0, past=past, step=-1)
    core.fail_while(lambda: {"n1": NETWORK})
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3"})


@pytest.mark.parametrize(("retries", "other"), [(1, "n0"), (1, "n4"), (2, "n5"), (2, "n7")])
def test_a_retry_finds_a_bad_path_between_nodes_that_are_no_neighbours(retries, other):
    core = Fabric(nodes=8, past=AttemptCarryover(retries=retries, step=STEP))
    core.is_bad = lambda *ends: set(ends) == {"n2", other}
    core.hang_until_the_test()
    core.settle()
    assert sorted(core.suspects) == sorted(["host2", other.replace("n", "host")])


def test_a_spare_that_fails_the_test_stands_in_for_no_suspect():
    core = Fabric("n3", "n8", spares=2)
    core.hang_while_on("n3", "n8")
    assert (core.phase, core.index, excluded(core)) == (JobPhase.RUNNING, 2, {"n3", "n8"})
    assert "n9" in core.world


def test_two_suspects_are_both_avoided():
    core = Fabric("n2", "n3")
    core.hang_while_on("n2", "n3")
    assert (core.ending[0], core.suspects, excluded(core)) == (ExitCode.REQUEUE, ["host2", "host3"], {"n2", "n3"})


@pytest.mark.parametrize("bad", [("n0", "n1", "n2"), [f"n{number}" for number in range(9)]])
def test_more_suspects_mean_an_outage(bad):
    core = Fabric(*bad)
    core.hang_while_on(*bad)
    assert (core.ending[0], core.suspects, excluded(core)) == (ExitCode.REQUEUE, [], set())
    assert core.logged("pair_test")[1] == Mentions(TIMEOUT, "outage")


@pytest.mark.parametrize(("one", "other"), [(2, 3), (3, 4), (0, 7)])
@pytest.mark.parametrize("spares", [0, 1])
def test_both_ends_of_a_path_that_is_bad_only_between_two_neighbours_are_suspects(one, other, spares):
    ends = {f"n{one}", f"n{other}"}
    core = Fabric(spares=spares)
    core.is_bad = lambda *pair: set(pair) == ends
    while core.phase is JobPhase.RUNNING and ends <= set(core.world):
        core.hang()
    assert sorted(core.suspects) == [f"host{one}", f"host{other}"]
    if spares:
        assert (core.phase, core.index, len(excluded(core) & ends)) == (JobPhase.RUNNING, 2, 1)
    else:
        assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, ends)


def test_a_pair_that_fails_only_once_is_named_and_blames_no_node():
    core = Fabric()
    core.is_bad = lambda *pair: set(pair) == {"n2", "n3"} and len(core.trials) == 1
    core.hang_while_on("n2")
    assert (core.suspects, excluded(core)) == ([], set())
    assert core.logged("pair_test")[1] == Mentions("host2", "host3", TIMEOUT)


def test_a_job_that_reuses_its_processes_is_tested_as_early():
    class Reusing(Fabric):
        is_single_use = False

    core = Reusing("n3")
    core.hang_while_on("n3")
    assert (core.phase, core.index, core.suspects) == (JobPhase.RUNNING, 2, ["host3"])


@pytest.mark.parametrize("restarts", [3, 10])
def test_an_outage_is_tested_once_after_five_minutes_and_is_still_waited_for(restarts):
    core = Fabric(num_in_job_restarts=restarts)
    core.is_bad = lambda *pair: True
    fabric = outage(core, NETWORK, OUTAGE_WINDOW_S - 1)
    core.fail_round(fabric())
    began = core.now
    core.fail_while(fabric)
    assert (core.phase, core.suspects, excluded(core)) == (JobPhase.RUNNING, [], set())
    assert AFTER_S - 1 <= core.tested_at[0] - began <= AFTER_S + 90


def test_a_suspect_ends_the_wait_for_an_outage():
    core = Fabric("n3", num_in_job_restarts=3)
    core.fail_while(lambda: dict.fromkeys(core.world, NETWORK) if "n3" in core.world else {})
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, {"n3"})
    assert core.now < core.tested_at[-1] + 1


@pytest.mark.parametrize(
    ("options", "fault", "seconds"),
    [({}, NETWORK, AFTER_S - 100), ({}, STALE, 800), ({"nodes": 2, "spares": 0}, NETWORK, 800)],
    ids=["brief", "file server", "two nodes"],
)
def test_no_test_runs_if_it_could_find_nothing(options, fault, seconds):
    core = Fabric(**options)
    core.fail_while(outage(core, fault, seconds))
    assert (core.phase, core.logged("pair_test"), core.job.deadline()) == (JobPhase.RUNNING, [], None)


@pytest.mark.parametrize("steps_before", [0, 1, 2, 3])
@pytest.mark.parametrize("trouble", ["broken", "mute"])
def test_a_node_that_cannot_take_part_makes_no_suspect(trouble, steps_before):
    core = Fabric("n3")
    core.hang_until_the_test()
    for _ in range(steps_before):
        core.answer_step()
    getattr(core, trouble).add("n3")
    core.settle()
    assert (core.phase, core.suspects) == (JobPhase.RUNNING, [])
    assert core.logged("pair_test")[1] == Mentions(FULL_GPU if trouble == "broken" else "has not answered")


def test_the_test_takes_under_two_minutes_if_every_answer_is_late():
    core = Fabric("n3")
    core.hang_until_the_test()
    began = core.now
    while core.state.pair_test.is_running:
        core.now = core.job.deadline() - 0.1
        core.answer_step()
    assert (core.suspects, len(core.tested_at)) == (["host3"], 4)
    assert core.now - began < 120


def test_a_node_that_is_lost_during_the_test_is_replaced_as_usual():
    core = Fabric()
    core.hang_until_the_test()
    core.answer_step()
    core.mute.add("n3")
    core.silent("n3")
    core.settle()
    assert (core.phase, core.suspects) == (JobPhase.RUNNING, [])
    assert "n3" not in core.world


def test_a_stop_ends_the_test_at_once():
    core = Fabric("n3")
    core.hang_until_the_test()
    core.stop()
    assert (core.phase, core.orders) == (JobPhase.STOPPING, {})


@pytest.mark.parametrize("steps_before", [0, 1, 2, 3])
def test_a_controller_that_takes_over_repeats_the_trial_and_ignores_late_answers(steps_before):
    core = Fabric("n3")
    core.hang_until_the_test()
    for _ in range(steps_before):
        core.answer_step()
    earlier = core.orders["n3"]
    core.job = decode_state(encode_state(core.job))
    core.state = core.job.state
    age_s = core.now
    core.now = 0.0
    core.do(Opened("job", 1, 2, 0, core.settings, wall=age_s))
    for agent in core.nodes:
        core.do(Attached(core.hello(agent)))
    assert core.orders["n3"].is_start
    late = tuple(EndResult(end.link, EndState.BROKEN, error=FULL_GPU) for end in earlier.ends)
    core.do(PairReport("n3", earlier.trial, late, earlier.is_start))
    core.settle()
    assert (core.phase, core.suspects, "n3" in core.world) == (JobPhase.RUNNING, ["host3"], False)
    assert FULL_GPU not in core.logged("pair_test")[1]


class SharedNodes(Fabric):
    """Four nodes with two agents of one slot each."""

    def __init__(self, *bad):
        self.is_bad = lambda one, other: one in bad or other in bad
        self.broken = self.mute = frozenset()
        self.trials = {}
        self.tested_at = []
        CoreHarness.__init__(self, (1,) * 8, Settings(active_world_size=6, min_world_size=6), per_node=2)
        for number, (slot, state) in enumerate(self.states.items()):
            self.states[slot] = msgspec.structs.replace(state, index=number % 2)
        self.form()
        self.report("n0/0", step=50)


def test_the_agents_of_a_node_are_tested_together():
    core = SharedNodes("n3")
    core.hang()
    core.hang()
    first, _ = core.trials.values()
    assert (first[0], first[1]) == ([("n0", 0), ("n2", 0)], [("n1", 1), ("n3", 1)])
    assert (core.suspects, {"n2/0", "n3/0"} & set(core.assigned)) == (["host1"], set())

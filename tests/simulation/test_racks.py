"""Simulated jobs on racks with NVLink domains, whose nodes fail their health checks among all other faults."""

import os
from random import Random

import pytest

from perdure.protocol.reports.node_health import HealthFinding, Problem

from .chaos import END_WITHIN_S, draw_checkpoints, misfortune
from .checking_agent import CheckingAgent
from .world import World, settings_with

GPUS = 2


class Racks(World):
    """`racks` has one letter for the domain of each node. A segment has two nodes."""

    agent_class = CheckingAgent

    def __init__(self, seed, racks, *, plain=False, **settings):
        self.racks = {f"host{number}": rack for number, rack in enumerate(racks)}
        self.findings = {}
        settings = settings_with(segment_size=2 * GPUS, **settings)
        super().__init__(seed, [GPUS] * len(racks), settings, plain=plain, function_s=30.0)

    @property
    def slots(self):
        return list(self.controller.job.state.round.assignments.values())

    def check(self, commands):
        if self.controller.job.state.round.index != self.last_round:
            slots = self.slots
            size = self.settings.segment_size
            assert len(slots) % size == 0
            for rank, record in enumerate(slots):
                assert self.racks[record.node] == self.racks[slots[rank - rank % size].node], slots
                assert record.defect is None
        super().check(commands)

    def break_gpu(self, agent):
        self.findings[agent.node] = (HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0),)
        agent.ranks[f"{agent.name}/0"].die(-9)


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize(
    ("racks", "before", "after"),
    [
        pytest.param("aabbba", "0123", "5123", id="a spare of the same rack"),
        pytest.param("ababcc", "0213", "4513", id="a whole segment moves"),
        pytest.param("aaaabb", "0123", "4523", id="the intact segment stays"),
        pytest.param("aabbb", "0123", "23", id="a spare of another rack is of no use"),
    ],
)
def test_where_the_ranks_go_when_the_first_node_fails(racks, before, after, plain):
    world = Racks(0, racks, plain=plain, active_world_size=4 * GPUS)
    for nodes in (before, after):
        world.run(15.0)
        assert [record.slot for record in world.slots] == [f"n{node}/{gpu}" for node in nodes for gpu in range(GPUS)]
        if nodes is before:
            world.break_gpu(world.agents[0])
    world.run_to_the_end(END_WITHIN_S)
    assert world.controller.finished.code == 0


def test_a_dead_process_is_awaited_if_the_only_spare_is_in_another_rack():
    world = Racks(0, "aabbb", active_world_size=4 * GPUS)
    world.run(15.0)
    before = world.slots
    world.agents[0].ranks["n0/0"].die(-9)
    world.run(15.0)
    assert (world.last_round, world.slots) == (1, before)


def test_a_rank_that_keeps_failing_is_not_excluded_for_a_spare_in_another_rack():
    world = Racks(0, "aabbb", active_world_size=4 * GPUS)
    world.last_step = 1
    while not world.over:
        world.run(10.0)
        assert len(world.slots) == 4 * GPUS
        world.agents[0].ranks["n0/0"].raise_error("RuntimeError")
    assert "the same failure" in world.controller.job.state.reason


@pytest.mark.parametrize("seed", range(int(os.environ.get("PERDURE_SIMULATION_EXAMPLES", "20"))))
def test_segments_stay_whole_through_random_faults(seed):
    chance = Random(seed)
    plain = seed % 3 == 0
    world = Racks(
        seed,
        chance.choices("abc", k=chance.randint(4, 8)),
        plain=plain,
        granularity=chance.choice(("node", "rank")),
        active_world_size=chance.choice((None, 2 * GPUS, 4 * GPUS)),
        **({} if plain else draw_checkpoints(seed)),
    )
    for _ in range(12):
        if chance.random() < 0.3:
            problem = chance.choice(list(Problem))
            index = None if problem is Problem.BAD_NODE else chance.randrange(GPUS)
            world.findings[chance.choice(list(world.racks))] = (HealthFinding(problem, problem.value, index),)
        world.run(chance.choice((0.05, 0.5, 3.0, 8.0)))
        misfortune(world)
    world.run_to_the_end(END_WITHIN_S)

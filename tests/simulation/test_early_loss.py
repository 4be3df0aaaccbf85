"""A node is cut off as a round fails. The real agents and sessions replace it early, and later take it back."""

import pytest

from perdure.controller.core.state.phase import JobPhase

from .world import World, settings_with


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_spare_takes_over_before_the_heartbeat_timeout(fails_over):
    settings = settings_with(active_world_size=2, heartbeat_timeout=15.0)
    world = World(0, [1, 1, 1], settings, function_s=40.0)

    def run_until(condition):
        while not condition(world.controller.job.state):
            assert world.clock.step(500.0)

    run_until(lambda job: job.round.times.entered is not None)
    began = world.clock.now
    world.part(world.agents[1], 10.0)
    world.ranks()[0].die(-9)
    run_until(lambda job: job.round.index == 1)
    assert world.clock.now - began < 10.0
    if fails_over:
        world.crash_controller(0.5)
    run_until(lambda job: job.phase is JobPhase.ENDED)
    job = world.controller.job.state
    assert (job.code, job.round.index, job.round.size, job.budget.rank_faults) == (0, 1, 2, 1)
    assert [(line.round, line.fields) for line in world.controller.log if line.event == "node_back"] == [
        (0, {"node": "host1"})
    ]

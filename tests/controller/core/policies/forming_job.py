"""A job whose script sends requests before the first round."""

from perdure.protocol.settings import Settings

from ..harness import CoreHarness


def forming(layout=(2, 2), **launchers):
    core = CoreHarness(layout, Settings(**launchers))
    core.state.sources = dict.fromkeys(launchers, "perdure.toml")
    core.attach()
    return core


def start(core):
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)

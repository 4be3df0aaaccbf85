"""The warning that spares may shift a group of ranks across NVLink domains."""

import msgspec
import pytest

from perdure.protocol.reports.node_health import UNKNOWN_DOMAIN

from .....mentions import Mentions
from ...harness import RANK, CoreHarness


@pytest.mark.parametrize(
    ("domains", "settings", "count"),
    [
        ("aaabbb", {"active_world_size": 4}, 1),
        ("aaaab", {"active_world_size": 4}, 1),
        ("aaabbb", {"active_world_size": 4, "segment_size": 2}, 0),
        ("aaabbb", {}, 0),
        ("abcdef", {"active_world_size": 4}, 0),
        (["a", "a", "a", "", UNKNOWN_DOMAIN], {"active_world_size": 4}, 0),
    ],
)
def test_a_job_with_spares_in_several_racks_warns_once(domains, settings, count):
    core = CoreHarness((1,) * len(domains), msgspec.structs.replace(RANK, **settings))
    core.attach()
    for index, domain in enumerate(domains):
        core.checked(f"n{index}", domain=domain)
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)
    core.fault("n0/0")
    for index, domain in enumerate(domains):
        core.checked(f"n{index}", domain=domain)
    core.settle()
    core.enter(*core.assigned)
    assert core.index == 1
    assert core.logged("allocation") == [Mentions("2 NVLink domains", "--segment-size")] * count

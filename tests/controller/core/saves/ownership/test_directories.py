"""An unwritable checkpoint directory is detected before the first round."""

import msgspec

from perdure.controller.core.state.events import DirectoriesUnwritable
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import Tier, UnusableDirectory
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.names import AgentName

from ...harness import RANK
from ...harness_with_saves import DURABLE, LOCAL, SavingHarness

WHY = "cannot make /x: Permission denied"


def bad(core: SavingHarness, agent: str, tier: Tier) -> None:
    core.do(DirectoriesUnwritable(AgentName(agent), (UnusableDirectory(tier, WHY),)))


def test_a_durable_tier_unwritable_on_one_node_prevents_the_start() -> None:
    core = SavingHarness()
    core.attach()
    bad(core, "n1", DURABLE)
    assert core.ending == (
        ExitCode.USAGE,
        f"save on node host1: {WHY}; choose another directory, or remove the setting",
    )
    assert not core.state.round.assignments


def test_an_unwritable_local_tier_warns_for_one_node_and_fails_for_all() -> None:
    for nodes, ends in ((("n1",), False), (("n0", "n1"), True)):
        core = SavingHarness()
        core.attach()
        for agent in nodes:
            bad(core, agent, LOCAL)
        for agent in ("n0", "n1"):
            core.report_inventory(agent)
        core.reach_barrier(*core.states)
        assert len(core.logged("unwritable")) == len(nodes)
        assert "non_persistent_local_ckpt_dir on node host1: cannot make /x" in core.logged("unwritable")[-1]
        assert (core.phase is JobPhase.STOPPING) is ends
        assert ends is False or core.ending[0] == ExitCode.USAGE


def test_without_a_durable_tier_one_unwritable_node_prevents_the_start() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(RANK, non_persistent_local_ckpt_dir="/local"))
    core.attach()
    bad(core, "n0", LOCAL)
    assert core.ending[0] == ExitCode.USAGE


def test_an_unwritable_directory_on_a_late_node_does_not_end_the_job() -> None:
    core = SavingHarness().open()
    bad(core, "n1", DURABLE)
    assert core.phase is JobPhase.RUNNING
    assert core.logged("unwritable") == [
        f"save on node host1: {WHY}; while this node runs ranks, no checkpoint can complete there"
    ]

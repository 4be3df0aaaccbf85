"""The controller's settings apply. An agent's conflicting settings are logged once, or the agent is refused."""

import msgspec

from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import ExplicitSetting
from perdure.protocol.settings import KNOBS, OFF

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from ..harness_with_saves import SavingHarness


def test_an_overridden_agent_setting_is_logged_once() -> None:
    core = CoreHarness()
    given = (
        ExplicitSetting("soft_timeout", 30.0, "--soft-timeout"),
        ExplicitSetting("granularity", "rank", "perdure.toml"),
    )
    for agent in ("n0", "n1", "n0"):
        core.do(Attached(core.hello(agent, given=given)))
    assert core.logged("settings") == [
        "agent n0 was given soft_timeout = 30 s (--soft-timeout); using the controller's 60 s (default)"
    ]
    core.do(Attached(core.hello("n1", given=(ExplicitSetting("soft_timeout", OFF, "PERDURE_SOFT_TIMEOUT"),))))
    assert len(core.logged("settings")) == 2
    assert "off (PERDURE_SOFT_TIMEOUT)" in core.logged("settings")[1]


def test_every_setting_is_compared() -> None:
    core = CoreHarness((1,))
    other = {name: f"other than {name}" for name in KNOBS if name not in ("save", "non_persistent_local_ckpt_dir")}
    core.do(Attached(core.hello("n0", given=tuple(ExplicitSetting(name, value, "x") for name, value in other.items()))))
    assert len(core.logged("settings")) == len(other)
    same = tuple(ExplicitSetting(name, getattr(RANK, name), "x") for name in KNOBS)
    again = CoreHarness((1,))
    again.do(Attached(again.hello("n0", given=same)))
    assert again.logged("settings") == []


def test_an_agent_with_a_checkpoint_directory_that_the_controller_lacks_ends_the_job() -> None:
    core = CoreHarness()
    core.do(Attached(core.hello("n0", given=(ExplicitSetting("save", "/ck", "--save"),))))
    assert "pass --save to `perdure controller`" in core.refused[0]
    assert core.ending[0] == ExitCode.USAGE
    late = CoreHarness().form()
    late.nodes["n7"], late.groups["n7"], late.processes["n7"] = "host7", "", 8
    late.do(Attached(late.hello("n7", given=(ExplicitSetting("save", "/ck", "--save"),))))
    assert len(late.refused) == 1
    assert late.phase is JobPhase.RUNNING, "who comes later is not let in, and ends nothing"


def test_a_different_checkpoint_directory_is_logged() -> None:
    core = CoreHarness((1,), msgspec.structs.replace(RANK, save="/a"))
    core.do(Attached(core.hello("n0", given=(ExplicitSetting("save", "/b", "--save"),))))
    assert core.refused == []
    assert core.logged("settings") == ["agent n0 was given save = /b (--save); using the controller's /a (default)"]


def test_a_later_controller_changes_no_setting() -> None:
    launched = msgspec.structs.replace(RANK, save="/a", save_interval=20)
    core = SavingHarness((1,), launched).open()
    now = msgspec.structs.replace(RANK, save="/b", most_recent_k=1, soft_timeout=30.0)
    core.do(Opened("job", 1, 2, 1, now, sources={"save": "--save", "soft_timeout": "perdure.toml"}))
    assert core.state.settings == launched
    assert "soft_timeout" not in core.state.sources


def test_a_node_that_has_read_an_edited_file_joins_with_a_warning() -> None:
    core = CoreHarness().form()
    core.nodes["n7"], core.groups["n7"], core.processes["n7"] = "host7", "", 8
    core.do(Attached(core.hello("n7", given=(ExplicitSetting("save", "/ck", "perdure.toml"),))))
    assert core.refused == []
    assert core.logged("settings") == [Mentions("n7", "save = /ck", "the controller's off")]


def test_nodes_that_disagree_on_nnodes_do_not_start() -> None:
    core = CoreHarness()
    core.do(Attached(core.hello("n0", min_agents=2, expected=2)))
    core.do(Attached(core.hello("n1", min_agents=2, expected=3)))
    assert core.refused == [Mentions("n1", "--nnodes=2:3", "n0", "--nnodes=2", "same")]
    assert core.ending[0] == ExitCode.USAGE


def test_a_later_node_with_another_nnodes_joins_with_one_warning() -> None:
    core = CoreHarness()
    for agent in core.nodes:
        core.do(Attached(core.hello(agent, min_agents=2)))
    core.reach_barrier(*core.states)
    core.nodes["n7"], core.groups["n7"], core.processes["n7"] = "host7", "", 8
    for _ in range(2):
        core.do(Attached(core.hello("n7", min_agents=3, expected=3)))
    [warning] = core.logged("settings")
    assert warning.startswith("agent n7 was given --nnodes=3, but agent n0 was given --nnodes=2: the job keeps")
    assert (core.refused, core.phase) == ([], JobPhase.RUNNING)


def test_a_shared_node_rank_is_logged_unless_the_node_replaces_a_lost_one() -> None:
    core = CoreHarness((1, 1, 1, 1))
    for agent, order in (("n0", 0), ("n1", 1), ("n1", 1)):
        core.do(Attached(core.hello(agent, order=order, has_node_rank=True)))
    core.silent("n1")
    core.do(Attached(core.hello("n2", order=1, has_node_rank=True)))
    assert core.logged("settings") == []
    core.do(Attached(core.hello("n3", order=1, has_node_rank=True)))
    [warning] = core.logged("settings")
    assert warning.startswith("agents n2 and n3 were both given --node-rank=1")


def test_only_the_first_node_with_fewer_cpus_than_ranks_with_gpus_is_reported() -> None:
    core = CoreHarness((4, 4, 4, 4, 4))
    for agent, cpus, gpus in (("n0", 4, 8), ("n1", 1, 0), ("n2", 2, 2), ("n3", 2, 8), ("n4", 1, 4)):
        core.do(Attached(core.hello(agent, cpus=cpus, gpus=gpus)))
    assert core.logged("allocation") == [Mentions(core.nodes["n3"], "2 CPUs", "4 ranks", "--cpus-per-task")]

"""The nodes that a requeue and the advice of `perdure inspect` avoid, from the core's decisions and their history."""

import json
import time

import pytest

from perdure.cli.launch.bad_nodes import FILE_NAME, write_bad_nodes
from perdure.cli.main import main
from perdure.controller.core.state.events import LinkLost
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.recorder import HistoryRecorder
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.model.build import build_model
from perdure.protocol.faults import FaultKind
from perdure.protocol.names import AgentName

from ..controller.core.agents.outages import cut, running_job
from ..controller.core.harness_with_saves import SavingHarness
from ..controller.core.policies.failing_nodes import fail, fail_on, fail_to_the_end, started
from ..controller.core.policies.moves import test_preventive_moves as moves
from ..controller.core.policies.moves.test_straggler_actions import find, running
from ..controller.synthetic_history import Past


def write_history(core, run_dir):
    past = Past(run_dir)
    past.recorder = HistoryRecorder(past.job)
    past.now = 0.0
    past.wall = time.time()
    for at, event in core.journal:
        past.write(event, at - past.now)


def assert_avoided(core, run_dir, capsys, nodes):
    write_history(core, run_dir)
    RunDirectory(run_dir).write_exit_status(93, "ended")
    assert write_bad_nodes(run_dir, core.state) == ""
    file = run_dir / FILE_NAME
    assert (file.read_text().split() if file.exists() else []) == nodes
    assert main(["inspect", str(run_dir)]) == 0
    assert capsys.readouterr().out.partition("sbatch: --exclude=")[2].split()[:1] == nodes
    assert main(["jobs", "--bad-nodes", "--min-jobs", "1", str(run_dir)]) == 0
    assert capsys.readouterr().out.split() == nodes


def test_a_straggler_that_has_stopped_the_job_is_avoided(tmp_path, capsys):
    core = running(on_straggler="stop")
    find(core)
    core.stop_at_once()
    assert_avoided(core, tmp_path, capsys, ["host1"])


@pytest.mark.parametrize(("spares", "ranks", "nodes"), [(0, [2, 3], ["host1"]), (1, [2, 3], []), (1, [2, 0, 3], [])])
def test_a_node_is_avoided_unless_another_has_had_the_same_crash(tmp_path, capsys, spares, ranks, nodes):
    core = started(spares)
    fail_to_the_end(core, ranks, kind=FaultKind.SIGNAL, code=11)
    assert_avoided(core, tmp_path, capsys, nodes)


@pytest.mark.parametrize(("spares", "step", "nodes"), [(0, 5, []), (1, 5, []), (1, 50, ["host1"])])
def test_the_scripts_own_error_makes_a_node_bad_only_after_progress_without_it(tmp_path, capsys, spares, step, nodes):
    core = started(spares)
    fail_on(core, "n1", error="RuntimeError", message="RuntimeError: the tracker has no API key")
    if spares:
        assert core.assigned[2:] == ["n2/0", "n2/1"]
        core.report("n0/0", step=step)
        core.stop_at_once(75, "the time limit")
    assert_avoided(core, tmp_path, capsys, nodes)
    assert [command.fields["node"] for command in core.commands if getattr(command, "event", "") == "bad_node"] == nodes
    incidents = build_model(HistoryReader(tmp_path).read(), 0.0).incidents
    assert {incident.remedy.blames_node for incident in incidents} == {bool(nodes)}


def test_faults_with_progress_between_them_make_no_node_bad(tmp_path, capsys):
    core = started()
    for step in (10, 20, 30):
        core.report("n0/0", step=step)
        fail(core, [2], kind=FaultKind.SIGNAL, code=11)
    core.stop_at_once(75, "the time limit")
    assert_avoided(core, tmp_path, capsys, [])


def test_the_status_shows_each_nodes_standing(tmp_path, capsys):
    core = moves.training(spares=0)
    moves.find(core, "n0", moves.ROW)
    moves.find(core, "n1", moves.RESET)
    write_history(core, tmp_path)
    main(["status", "--json", str(tmp_path)])
    nodes = json.loads(capsys.readouterr().out)["nodes"]
    found = [(each["node"], each["standing"], each["reason"], each["is_avoided"]) for each in nodes]
    assert found == [("host1", "doubted", "failing_gpu", True), ("host0", "doubted", "minor", False)]
    main(["status", str(tmp_path)])
    assert "host1 has a failing GPU" in capsys.readouterr().out


def test_a_requeue_does_not_avoid_nodes_that_have_stayed_silent_together(tmp_path):
    core = running_job(max_rank_faults=None)
    cut(core, "n1", "n2")
    core.wait()
    core.reach_barrier("n0/0")
    assert core.ending
    write_history(core, tmp_path)
    assert write_bad_nodes(tmp_path, core.state) == ""
    assert not (tmp_path / FILE_NAME).exists()


@pytest.mark.parametrize(("agent", "nodes"), [("n1", []), ("n0", ["host0"])])
def test_an_outage_excuses_only_the_nodes_that_were_silent(tmp_path, agent, nodes):
    core = running_job(max_rank_faults=None)
    cut(core, "n1", "n2")
    core.attach("n1", "n2")
    core.link_lost(agent)
    core.wait()
    core.settle()
    assert (core.index, core.state.budget.rank_faults) == (1, 0)
    core.stop_at_once()
    write_history(core, tmp_path)
    write_bad_nodes(tmp_path, core.state)
    file = tmp_path / FILE_NAME
    assert (file.read_text().split() if file.exists() else []) == nodes


def test_a_requeue_avoids_a_failing_gpu_on_which_the_ranks_have_stayed():
    core = moves.training(spares=0)
    moves.find(core, "n0", moves.ROW)
    moves.find(core, "n1", moves.RESET)
    assert list(core.state.nodes_to_avoid()) == ["host1"]


def test_the_console_names_a_bad_node_when_the_job_exits_with_0():
    core = moves.training(spares=0)
    moves.find(core, "n1", moves.RESET)
    core.stop_at_once(0, "the training is over")
    (line,) = (command for command in core.commands if getattr(command, "event", "") == "bad_node")
    assert (line.level, line.brief) == ("warning", None)


def test_the_history_counts_no_excluded_node_as_hot_spares(tmp_path, capsys):
    core = started()
    fail_on(core, "n1", error="ValueError")
    write_history(core, tmp_path)
    assert main(["inspect", "--json", str(tmp_path)]) == 0
    assert [json.loads(line)["reserves"] for line in capsys.readouterr().out.splitlines()] == [2, 2, 2, 0]


def test_the_advice_to_drain_a_node_says_that_no_spare_is_left(tmp_path, capsys):
    core = SavingHarness((2, 2), moves.SAVING)
    core.nodes["n1"] = "n1"
    moves.measure(core.open())
    moves.find(core, "n1", moves.RESET)
    write_history(core, tmp_path)
    assert main(["inspect", str(tmp_path)]) == 0
    assert "once a spare has joined" in capsys.readouterr().out


@pytest.mark.parametrize(("lost", "nodes"), [(["n0"], ["host0"]), (["n0", "n1"], [])])
def test_the_node_that_is_missed_first_is_not_blamed_for_a_killed_step(tmp_path, lost, nodes):
    core = started(0, min_world_size=4)
    core.do(LinkLost(AgentName("n0"), dead=True))
    core.fault("n1/0", peer_error=True)
    core.fault("n1/1", peer_error=True)
    core.settle()
    for agent in lost[1:]:
        core.do(LinkLost(AgentName(agent), dead=True))
    write_history(core, tmp_path)
    write_bad_nodes(tmp_path, core.state)
    file = tmp_path / FILE_NAME
    assert (file.read_text().split() if file.exists() else []) == nodes

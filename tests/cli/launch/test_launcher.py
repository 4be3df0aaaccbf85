"""Deriving an agent's identity from its environment."""

import socket

import pytest

from perdure.cli.launch.launcher import AgentIdentity, array_element, find_job, find_place, is_whole_step
from perdure.protocol.names import AgentName

BATCH = {
    "SLURM_JOB_ID": "77",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_NTASKS": "4",
    "SLURMD_NODENAME": "n0",
}
"""The variables of a batch shell, inherited by processes that it starts without srun."""


def step(tasks_per_node: str, procid: int, nodeid: int, localid: int, tasks: int, node: str) -> dict[str, str]:
    return BATCH | {
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NUM_TASKS": str(tasks),
        "SLURM_STEP_TASKS_PER_NODE": tasks_per_node,
        "SLURM_PROCID": str(procid),
        "SLURM_NODEID": str(nodeid),
        "SLURM_LOCALID": str(localid),
        "SLURMD_NODENAME": node,
        "SLURM_TOPOLOGY_ADDR": f"switch0.switch3.{node}",
    }


def test_a_single_node_starts_its_controller() -> None:
    place = find_place({}, None, None)
    assert (place.agent, place.agents, place.alone) == (socket.gethostname(), 1, True)
    assert place.job.startswith("local-")


def test_a_node_of_a_multi_node_job_starts_no_controller() -> None:
    for environ, agents in (({}, 3), ({"PERDURE_AGENTS": "3"}, None)):
        place = find_place(environ, "llama", agents)
        assert (place.agents, place.alone) == (3, False)


def test_one_task_on_each_node() -> None:
    place = find_place(step("1(x4)", 2, 2, 0, 4, "n2"), None, None)
    assert place == AgentIdentity("77", "n2", AgentName("n2"), "switch0.switch3", order=2, agents=4)


@pytest.mark.parametrize(
    ("tasks_per_node", "nodeid", "localid", "agent", "on_node"),
    [
        ("2(x3),1", 1, 1, "nX.1", 2),
        ("2(x3),1", 3, 0, "nX", 1),
        ("1,3(x2)", 0, 0, "nX", 1),
        ("1,3(x2)", 2, 2, "nX.2", 3),
    ],
)
def test_several_tasks_on_a_node(tasks_per_node: str, nodeid: int, localid: int, agent: str, on_node: int) -> None:
    place = find_place(step(tasks_per_node, 5, nodeid, localid, 7, "nX"), None, None)
    assert (place.agent, place.node, place.local_id, place.tasks_on_node) == (agent, "nX", localid, on_node)
    assert (place.order, place.agents) == (5, 7)


def test_a_step_of_one_task_may_have_its_controller_beside_it() -> None:
    environ = step("1", 0, 0, 0, 1, "n0")
    assert not find_place(environ, None, None).alone
    assert find_place(environ, None, 1).alone
    assert find_place({**environ, "PERDURE_AGENTS": "1"}, None, None).alone


def test_a_child_of_the_batch_shell_is_not_a_slurm_task() -> None:
    """Such a process inherits SLURM_PROCID and SLURM_NTASKS although it is not in a step."""
    place = find_place(BATCH, None, None)
    assert (place.job, place.agent, place.agents, place.alone) == ("77", "n0", 1, True)


def test_precedence_of_job_id_sources() -> None:
    assert find_job({**BATCH, "PERDURE_JOB": "llama"}, "mine") == "mine"
    assert find_job({**BATCH, "PERDURE_JOB": "llama"}, None) == "llama"
    assert find_job(BATCH, None) == "77"


@pytest.mark.parametrize("number", ["4294967290", "-6"])
def test_the_shell_of_salloc_is_not_a_slurm_task(number: str) -> None:
    assert find_place(BATCH | {"SLURM_STEP_ID": number}, None, None).alone


@pytest.mark.parametrize(("throttle", "element"), [("1", "80_2%1"), ("10", "80_2"), ("", "80_2")])
def test_slurm_or_the_batch_script_gives_the_throttle(throttle, element, tmp_path, monkeypatch):
    environ = {"SLURM_ARRAY_JOB_ID": "80", "SLURM_ARRAY_TASK_ID": "2"}
    monkeypatch.setenv("PATH", str(tmp_path))
    assert array_element(environ | {"_PERDURE_ARRAY_THROTTLE": throttle}, None) == element
    (tmp_path / "scontrol").write_text(f'#!/bin/sh\n[ "$3" = 80_2 ] && echo "A=1 ArrayTaskThrottle={throttle} B=1"')
    (tmp_path / "scontrol").chmod(0o755)
    assert array_element(environ, None) == element


def test_slurm_is_asked_again_after_a_timeout(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    busy = f'[ -e {tmp_path}/asked ] || {{ : > {tmp_path}/asked; echo "Socket timed out" >&2; exit 1; }}'
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\n{busy}\necho ArrayTaskThrottle=1")
    (tmp_path / "scontrol").chmod(0o755)
    assert array_element({"SLURM_ARRAY_JOB_ID": "80", "SLURM_ARRAY_TASK_ID": "2"}, None) == "80_2%1"
    (tmp_path / "scontrol").write_text('#!/bin/sh\necho "Socket timed out" >&2; exit 1')
    assert array_element({"SLURM_ARRAY_JOB_ID": "80", "SLURM_ARRAY_TASK_ID": "2"}, None) == "80_2%?"


def test_array_elements_differ_unless_they_have_the_same_name(monkeypatch) -> None:
    monkeypatch.setenv("PATH", "")
    first, second = ({"SLURM_ARRAY_JOB_ID": "80", "SLURM_ARRAY_TASK_ID": index} for index in "12")
    assert [array_element(each, None) for each in (first, second, BATCH)] == ["80_1", "80_2", ""]
    assert array_element(first, "llama") == array_element(second | {"PERDURE_JOB": "llama"}, None)


@pytest.mark.parametrize(("agents", "is_whole"), [(None, True), (4, True), (1, False), (8, False)])
def test_a_job_may_be_a_part_of_a_step_or_span_several(agents, is_whole):
    environ = step("1(x4)", 2, 2, 0, 4, "n2")
    assert is_whole_step(environ, find_place(environ, None, agents)) == is_whole
    assert not is_whole_step(BATCH, find_place(BATCH, None, agents))

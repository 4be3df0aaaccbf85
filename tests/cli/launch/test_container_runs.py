"""A run directory inside a container is refused only if it keeps the nodes apart. tests/slurm has real containers."""

import pytest

from perdure.cli.launch import container_runs
from perdure.cli.launch.launcher import find_place
from perdure.protocol.config.rules import ConfigurationError
from perdure.worker_runtime.agent.container import Container

from ...mentions import Mentions

PYXIS = Container(ends_with_agent=True, fix="", is_per_host=True)
OTHER = Container(ends_with_agent=False, fix="")
LOG = [Mentions("inside the container", "log will vanish", "to keep it", "--run-dir")]
DOUBT = [Mentions("log will vanish", "cannot join", "--run-dir", "--container-workdir")]


@pytest.fixture
def check(tmp_path, monkeypatch):
    def run(container=PYXIS, *, nodes=2, tasks=1, agents=None, is_inside=True, is_by_address=False):
        environ = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURMD_NODENAME": "n0"}
        environ |= {"SLURM_STEP_NUM_NODES": str(nodes), "SLURM_NTASKS": str(nodes * tasks)}
        environ["SLURM_STEP_TASKS_PER_NODE"] = f"{tasks}(x{nodes})"
        monkeypatch.setattr(container_runs, "find_container", lambda *_: container)
        monkeypatch.setattr(container_runs, "is_in_container", lambda _: is_inside)
        place = find_place(environ, None, agents)
        return container_runs.check_run_dir(tmp_path / "run", place, environ, is_by_address=is_by_address)

    monkeypatch.setattr(container_runs, "is_in_temporary_mount", lambda _: False)
    return run


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        ({"container": None}, []),
        ({"is_inside": False}, []),
        ({"nodes": 1}, LOG),
        ({"nodes": 1, "tasks": 8}, LOG),
        ({"agents": 1}, LOG),
        ({"is_by_address": True}, LOG),
        ({"container": OTHER}, DOUBT),
        ({"nodes": 1, "agents": 2}, DOUBT),
    ],
    ids=str,
)
def test_a_job_that_may_train_is_not_refused(check, job, expected):
    assert check(**job) == expected


def test_nodes_are_refused_unless_they_share_their_container(check, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(container_runs, "MEETING_S", 0.2)
        with pytest.raises(ConfigurationError, match=r"--run-dir.*--container-workdir"):
            check(tasks=8)
    (tmp_path / "run" / ".node-n1").touch()
    assert check() == DOUBT

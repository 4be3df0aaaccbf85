"""What an agent records about its Slurm step when it exits. A file stands in for the cgroup's counter."""

from types import SimpleNamespace

import pytest
import trio

from perdure.protocol.run_files.step_files import StepFiles
from perdure.worker_runtime.agent.allocation import Allocation
from perdure.worker_runtime.agent.processes import oom


@pytest.mark.parametrize("kills", [0, 1])
def test_an_oom_kill_of_any_process_since_the_agents_start_is_recorded(tmp_path, monkeypatch, kills):
    counter = tmp_path / "memory.events"
    counter.write_text("oom_kill 3\n")
    monkeypatch.setattr(oom, "count_file", lambda _: str(counter))
    environ = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1"}
    options = SimpleNamespace(environ=environ, run_dir=tmp_path, agent="n0", node="n0", expected=1)
    allocation = Allocation(options, pytest.fail)
    counter.write_text(f"oom_kill {3 + kills}\n")
    trio.run(allocation.leave_step)
    assert StepFiles(tmp_path, environ).has_casualty(1) == bool(kills)

"""`RankMonitorClient` has the public members of the original, and its requests reach the controller."""

import warnings
from unittest.mock import Mock

import pytest

from perdure import MonitorStatus
from perdure.integrations.nvrx import fault_tolerance as ours

from ...faults.conftest import launch, pytest_runtest_makereport  # noqa: F401
from ...faults.harness import SCRIPT


@pytest.mark.parametrize("name", ["RankMonitorClient", "HeartbeatTimeouts", "SectionTimeouts"])
def test_no_public_member_is_missing(name):
    with warnings.catch_warnings(action="ignore"):
        original = pytest.importorskip("nvidia_resiliency_ext.fault_tolerance.rank_monitor_client")
    public = {each for each in dir(getattr(original, name)()) if not each.startswith("_")}
    assert public - set(dir(getattr(ours, name)())) == set()


SECTIONS_ONLY = """
import torch
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo")
    client = RankMonitorClient()
    client.init_workload_monitoring()

    def step():
        time.sleep(0.2 if round.rank == 1 else 0.02)
        done = torch.tensor([has_flag("done")], dtype=torch.int)
        torch.distributed.all_reduce(done)
        return done.item()

    done = False
    while not done:
        if os.environ["USES"] == "client":
            client.start_section("step")
            done = step()
            client.end_section("step")
        else:
            with round.section("step"):
                done = step()

train()
"""


@pytest.mark.fault
@pytest.mark.parametrize("uses", ["client", "round"])
def test_the_step_section_is_enough_to_name_a_straggler(launch, uses):  # noqa: F811
    job = launch(SECTIONS_ONLY, nproc=2, env={"USES": uses}, heartbeat_interval=0.5, respawn=False)
    assert job.wait_log("straggler", "as long as its peers")["ranks"] == [1]
    job.set_flag("done")
    assert job.wait_end() == 0


REQUESTS = """
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient, WorkloadAction, WorkloadControlRequest

client = RankMonitorClient()
client.init_workload_monitoring()
assert client.hb_timeouts.are_valid and client.section_timeouts.are_valid and client.rank_info.global_rank == RANK
emit("started", size=WORLD, node=os.environ["PERDURE_NODE"])
if RANK == WORLD - 1:
    action = WorkloadAction.ShutdownWorkload if RESTART else WorkloadAction.ExcludeThisNode
    client.send_workload_control_request(WorkloadControlRequest(action, "on purpose"))
    sys.exit(3)
time.sleep(600)
"""


@pytest.mark.fault
def test_a_script_excludes_its_node_and_then_ends_the_job(launch):  # noqa: F811
    job = launch(REQUESTS, head=SCRIPT, nproc=1, nodes=("n0", "n1"), min_world_size=1)
    assert job.wait_end() == 1
    assert "not restarting, as requested by a rank on n0: on purpose" in job.reason()
    assert job.output("n0").count("perdure: exiting with code 1: not restarting") == 1
    assert job.events("started")[-1].more == {"size": 1, "node": "n0"}


def test_the_client_shows_the_timeouts_of_the_job(monkeypatch):
    monitor = Mock()
    monitor.status.return_value = MonitorStatus({"step": 1.0}, 2.0, 3.0, 4.0, True, {"step": 0}, 1)
    monkeypatch.setattr(ours, "ProgressMonitor", lambda: monitor)
    client = ours.RankMonitorClient()
    assert (client.is_initialized, client.cfg) == (False, None)
    client.init_workload_monitoring()
    assert client.is_initialized
    assert (client.cfg.rank_section_timeouts, client.cfg.rank_out_of_section_timeout) == ({"step": 1.0}, 2.0)
    assert (client.cfg.initial_rank_heartbeat_timeout, client.cfg.rank_heartbeat_timeout) == (3.0, 4.0)
    assert not client.section_timeouts.were_calculated
    assert not client.calculate_and_set_hb_timeouts(skip_if_not_ready=True)
    with pytest.raises(ours.RankMonitorClientError, match="two heartbeats"):
        client.calculate_and_set_hb_timeouts()


CALCULATES = """
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

client = RankMonitorClient()
client.init_workload_monitoring()
assert not client.hb_timeouts.are_valid
for _ in range(3):
    client.send_heartbeat()
assert client.calculate_and_set_hb_timeouts()
assert client.hb_timeouts.are_valid and "heartbeat" in client.state_dict()["current_timeouts"]
if not RESTART:
    time.sleep(600)
client.shutdown_workload_monitoring()
"""


@pytest.mark.fault
def test_a_calculated_timeout_ends_a_hang_although_the_job_has_none(launch):  # noqa: F811
    job = launch(CALCULATES, head=SCRIPT, nproc=2, initial_rank_heartbeat_timeout="off", rank_heartbeat_timeout="off")
    assert job.wait_end() == 0, job.output()
    assert "rank_heartbeat_timeout=" in job.output()
    assert job.log("recovered")

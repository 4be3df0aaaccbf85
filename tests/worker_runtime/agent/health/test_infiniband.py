"""Which ports an agent watches, and what it reports about them."""

import shutil

import pytest

from perdure.protocol.reports.node_health import ActivePort, Problem
from perdure.worker_runtime.agent.health.gpus import GpuMonitor

from .fake_nvml import counters as counters
from .fake_nvml import nvml


@pytest.fixture
def ports(counters):
    """The directories of two active ports. The first is nearest to GPU 0."""
    directories = [counter.parents[1] for counter in counters]
    for directory, rate in zip(directories, ("400 Gb/sec (4X NDR)", "2.5 Gb/sec (1X SDR)"), strict=True):
        (directory / "state").write_text("4: ACTIVE\n")
        (directory / "rate").write_text(f"{rate}\n")
    return directories


def check(monitor):
    return {finding.problem: finding.text for finding in monitor.check({})}


def test_an_adapter_that_vanishes_counts_as_down(ports):
    monitor = GpuMonitor(nvml(), {}, range(2))
    shutil.rmtree(ports[0].parents[1])
    assert check(monitor).keys() == {Problem.LINK_FLAP, Problem.LINK_DOWN}
    assert check(monitor) == {Problem.LINK_DOWN: "the adapter mlx5_0 has vanished"}


def test_an_unreadable_state_is_no_failure(ports):
    monitor = GpuMonitor(nvml(), {}, range(2))
    (ports[0] / "state").write_text("")
    assert check(monitor) == {}


def test_a_port_that_becomes_active_after_the_start_is_watched(ports):
    (ports[0] / "state").write_text("2: INIT\n")
    monitor = GpuMonitor(nvml(), {}, range(2))
    assert monitor.active_ports() == ()
    (ports[0] / "state").write_text("4: ACTIVE\n")
    assert check(monitor) == {}
    (ports[0] / "state").write_text("1: DOWN\n")
    assert Problem.LINK_DOWN in check(monitor)


FAST = ActivePort("mlx5_0:1", 400)
SLOW = ActivePort("mlx5_1:1", 2.5)


@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ("", [FAST]),
        ("mlx5", [FAST]),
        ("=mlx5_1:1,mlx5_7:1", [SLOW]),
        ("^mlx5_0", [SLOW]),
        ("^=mlx5", [FAST]),
        ("mlx5_0:2", []),
    ],
)
def test_only_the_nearest_port_that_nccl_may_use_is_reported(ports, selection, expected):
    assert list(GpuMonitor(nvml(), {"NCCL_IB_HCA": selection}, range(2)).active_ports()) == expected


def test_without_a_shared_root_complex_each_gpu_has_all_ports_that_nccl_may_use(ports, tmp_path):
    gpu = tmp_path / "bus/pci/devices/0000:1b:00.0"
    gpu.unlink()
    gpu.symlink_to(tmp_path / "devices/pci0008:00/0008:01:00.0")
    assert GpuMonitor(nvml(), {"NCCL_IB_HCA": "mlx5_1"}, range(2)).active_ports() == (SLOW,)
    monitor = GpuMonitor(nvml(), {}, range(2))
    assert monitor.active_ports() == (FAST, SLOW)
    (ports[1] / "state").write_text("1: DOWN\n")
    assert [finding.index for finding in monitor.check({}) if finding.problem is Problem.LINK_DOWN] == [0, 1]


def test_a_flap_is_seen_although_the_counter_does_not_count(ports):
    monitor = GpuMonitor(nvml(), {}, range(2))
    (ports[0] / "state").write_text("1: DOWN\n")
    assert monitor.poll_ports() == {"mlx5_0:1"}
    (ports[0] / "state").write_text("4: ACTIVE\n")
    assert check(monitor).keys() == {Problem.LINK_FLAP}

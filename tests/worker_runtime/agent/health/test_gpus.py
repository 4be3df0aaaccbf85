"""Tests the health checks that the stub drivers cannot cover: NICs, old drivers, MIG."""

import ctypes
import struct
from types import SimpleNamespace

import pynvml
import pytest

from perdure.protocol.reports.node_health import UNKNOWN_DOMAIN, Damage, HealthFinding, Problem
from perdure.worker_runtime.agent.health.gpus import GpuMonitor

from .fake_nvml import NVMLError, nvml, unsupported
from .fake_nvml import counters as counters


def test_only_a_flap_of_the_nearest_nic_since_the_last_check_counts(counters):
    monitor = GpuMonitor(nvml(), {}, range(2))
    counters[1].write_text("5\n")
    assert list(monitor.check({})) == []
    counters[0].write_text("5\n")
    assert list(monitor.check({})) == [HealthFinding(Problem.LINK_FLAP, "the link of mlx5_0 port 1 went down", 0)]
    assert list(monitor.check({})) == []
    counters[0].unlink()
    assert list(monitor.check({})) == []


@pytest.mark.parametrize("functions", [{}, {"nvmlDeviceGetFieldValues": unsupported}])
def test_an_unsupported_query_is_not_a_failure(functions):
    assert list(GpuMonitor(nvml(**functions), {}, range(2)).check({})) == []


@pytest.mark.parametrize(("actions", "problem"), [((1, 2, 4, 6, 7), Problem.BROKEN_GPU), ((3, 5, 99), Problem.DOUBT)])
def test_a_recovery_action_counts_while_the_driver_asks_and_only_a_lasting_one_excludes(actions, problem):
    value = SimpleNamespace(uiVal=0)
    driver = nvml(nvmlDeviceGetFieldValues=lambda gpu, fields: [SimpleNamespace(nvmlReturn=0, value=value)])
    monitor = GpuMonitor(driver, {}, range(1))
    for action in actions:
        value.uiVal = action
        assert [finding.problem for finding in monitor.check({0: "GPU-aaaa"})] == [problem]
        value.uiVal = 0
        assert list(monitor.check({0: "GPU-aaaa"})) == []


CLUSTER = bytes(range(16))


@pytest.mark.parametrize(
    ("state", "status", "domain"),
    [(3, 0, f"{CLUSTER.hex()}.7"), (3, 999, ""), (0, 0, ""), (1, 0, UNKNOWN_DOMAIN), (2, 0, UNKNOWN_DOMAIN)],
)
def test_only_a_gpu_that_has_registered_with_the_fabric_has_a_domain(state, status, domain):
    def read_fabric(gpu, pointer):
        assert pointer.contents.version == pynvml.nvmlGpuFabricInfo_v2
        assert ctypes.sizeof(pointer.contents) == ctypes.sizeof(pynvml.c_nvmlGpuFabricInfoV_t)
        struct.pack_into("16sIIB", pointer.contents, 4, CLUSTER, status, 7, state)

    assert GpuMonitor(nvml(nvmlDeviceGetGpuFabricInfoV=read_fabric), {}, range(2)).read_domain() == domain


@pytest.mark.parametrize(("code", "domain"), [(3, ""), (13, ""), (10, UNKNOWN_DOMAIN), (999, UNKNOWN_DOMAIN)])
def test_a_failed_query_of_the_fabric_differs_from_an_unsupported_one(monkeypatch, code, domain):
    monkeypatch.setattr(NVMLError, "value", code)
    assert GpuMonitor(nvml(), {}, range(2)).read_domain() == domain


@pytest.mark.parametrize(
    ("visible", "local_ranks", "used", "broken", "suspects"),
    [
        (None, range(2), {}, [], [1]),
        ("1,0", range(2), {}, [], [0]),
        ("GPU-bb,GPU-aa", range(2), {}, [], [0]),
        ("1", range(5, 6), {}, [], [5]),
        ("0", range(2), {}, [], []),
        (None, range(1), {}, [], [0]),
        ("MIG-x,MIG-y", range(2), {0: "GPU-x"}, [], [0, 1]),
        (None, range(2), {0: "GPU-bbbb", 1: "GPU-aaaa"}, [0], []),
        (None, range(2), {0: "GPU-aaaa", 1: "GPU-aaaa"}, [], []),
        (None, range(2), {1: "GPU-aaaa"}, [], [0]),
        ("0", range(1), {0: "GPU-bbbb"}, [0], []),
    ],
)
def test_whom_a_broken_gpu_1_concerns(visible, local_ranks, used, broken, suspects):
    environ = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    driver = nvml(nvmlDeviceGetRemappedRows=lambda gpu: (0, 8, 0, gpu))
    found = {each.index: each.problem for each in GpuMonitor(driver, environ, local_ranks).check(used)}
    assert found == dict.fromkeys(broken, Problem.BROKEN_GPU) | dict.fromkeys(suspects, Problem.SUSPECT_GPU)


def test_only_a_link_that_was_active_counts_as_down(counters):
    state = counters[0].parents[1] / "state"
    state.write_text("1: DOWN\n")
    assert list(GpuMonitor(nvml(), {}, range(2)).check({})) == []
    state.write_text("4: ACTIVE\n")
    monitor = GpuMonitor(nvml(), {}, range(2))
    state.write_text("1: DOWN\n")
    down = HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0)
    assert list(monitor.check({})) == [HealthFinding(Problem.LINK_FLAP, "the link of mlx5_0 port 1 went down", 0), down]
    assert list(monitor.check({})) == [down]


def test_a_pending_row_remapping_is_a_lesser_finding():
    monitor = GpuMonitor(nvml(nvmlDeviceGetRemappedRows=lambda gpu: (1, 0, gpu, 0)), {}, range(2))
    assert [(each.problem, each.index) for each in monitor.check({})] == [(Problem.MINOR, 1)]


@pytest.mark.parametrize(
    ("state", "status", "if_unused", "if_used"),
    [
        (3, 999, [Problem.SUSPECT_GPU], [Problem.DOUBT]),
        (2, 0, [Problem.DOUBT], []),
        (3, 0, [], []),
        (0, 3, [], []),
    ],
)
def test_a_gpu_that_has_not_registered_with_the_fabric(state, status, if_unused, if_used):
    def read_fabric(gpu, pointer):
        struct.pack_into("16sIIB", pointer.contents, 4, CLUSTER, status, 7, state)

    monitor = GpuMonitor(nvml(nvmlDeviceGetGpuFabricInfoV=read_fabric), {"CUDA_VISIBLE_DEVICES": "0"}, range(1))
    assert [each.problem for each in monitor.check({})] == if_unused
    assert [each.problem for each in monitor.check({0: "GPU-aaaa"})] == if_used


@pytest.mark.parametrize(
    ("xid", "action", "ecc_errors", "damage"),
    [
        (13, 0, 0, []),
        (13, 0, 1, [Damage.MEMORY]),
        (94, 0, 1, []),
        (95, 0, 0, [Damage.MEMORY]),
        (119, 0, 0, [Damage.FATAL]),
        (145, 0, 0, []),
        (149, 1, 0, [Damage.FATAL]),
        (154, 1, 0, [Damage.NONE]),
    ],
)
def test_the_damage_after_an_xid_whose_ecc_errors_are_counted_late(xid, action, ecc_errors, damage):
    events = [SimpleNamespace(eventData=xid)]
    driver = nvml(
        nvmlEventSetWait=lambda *arguments: events.pop() if events else unsupported(),
        nvmlDeviceGetFieldValues=lambda *arguments: [
            SimpleNamespace(nvmlReturn=0, value=SimpleNamespace(uiVal=action))
        ],
        nvmlDeviceGetTotalEccErrors=lambda *arguments: 0 if events else ecc_errors,
    )
    monitor = GpuMonitor(driver, {}, range(1))
    list(monitor.check({0: "GPU-aaaa"}))
    assert [each.damage for each in monitor.check({0: "GPU-aaaa"}) if each.problem is Problem.BROKEN_GPU] == damage

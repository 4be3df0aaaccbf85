"""A stand-in for NVML."""

from types import SimpleNamespace

import pytest

from perdure.worker_runtime.agent.health import gpus


class NVMLError(Exception):
    value = 3  # not supported


def unsupported(*arguments):
    raise NVMLError


class OldDriver(SimpleNamespace):
    NVML_NVLINK_MAX_LINKS = 18

    def __getattr__(self, name):
        return unsupported


def nvml(**functions):
    """Two GPUs without NVLink, under a driver that does not know the recovery action."""
    usual = {
        "NVMLError": NVMLError,
        "nvmlInit": lambda: None,
        "nvmlDeviceGetCount": lambda: 2,
        "nvmlDeviceGetHandleByIndex": lambda index: index,
        "nvmlDeviceGetUUID": lambda gpu: f"GPU-{'ab'[gpu] * 4}",
        "nvmlDeviceGetPciInfo": lambda gpu: SimpleNamespace(busId=f"00000000:{['1B', '9C'][gpu]}:00.0"),
        "nvmlDeviceGetFieldValues": lambda gpu, fields: [SimpleNamespace(nvmlReturn=3, value=SimpleNamespace(uiVal=7))],
    }
    return OldDriver(**usual | functions)


@pytest.fixture
def counters(tmp_path, monkeypatch):
    """A sysfs in which GPU 0 shares a switch with mlx5_0 and a root complex with mlx5_1, and GPU 1 has no NIC."""
    places = {
        "bus/pci/devices/0000:1b:00.0": "pci0000:16/switch/0000:1b:00.0",
        "bus/pci/devices/0000:9c:00.0": "pci0000:97/0000:9c:00.0",
        "class/infiniband/mlx5_0/device": "pci0000:16/switch/0000:1a:00.0",
        "class/infiniband/mlx5_1/device": "pci0000:16/0000:18:00.0",
    }
    for link, target in places.items():
        (tmp_path / "devices" / target).mkdir(parents=True)
        (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / link).symlink_to(tmp_path / "devices" / target)
    paths = [tmp_path / f"class/infiniband/mlx5_{nic}/ports/1/counters/link_downed" for nic in (0, 1)]
    for path in paths:
        path.parent.mkdir(parents=True)
        path.write_text("4\n")
    monkeypatch.setattr(gpus, "SYSFS", tmp_path)
    return paths

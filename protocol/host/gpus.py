"""Counts a node's NVIDIA or AMD GPUs without importing torch or loading a driver."""

import os
import re
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

ROOT = Path("/")


def torch_has_rocm() -> bool:
    """Return whether the installed torch is a ROCm build."""
    spec = find_spec("torch")
    return spec is not None and Path(spec.origin or "").parent.joinpath("lib/libtorch_hip.so").exists()


def count_gpus(environ: Mapping[str, str], devices: Sequence[str], root: Path = ROOT) -> int:
    """Return the number of GPUs that ranks can see. `devices` lists the names in /dev."""
    chosen = environ.get("CUDA_VISIBLE_DEVICES")
    count = sum(bool(re.fullmatch(r"nvidia\d+", name)) for name in devices)
    if not count and "kfd" in devices:
        nodes = root.glob("sys/class/kfd/kfd/topology/nodes/*")
        # ROCm applies its own variable first, and HIP selects from the result.
        count = _selected(sum(_is_usable_amd_gpu(node, root) for node in nodes), environ.get("ROCR_VISIBLE_DEVICES"))
        chosen = environ.get("HIP_VISIBLE_DEVICES", chosen)
    return _selected(count, chosen)


def _selected(count: int, chosen: str | None) -> int:
    """Return how many of `count` GPUs a list such as `0,2` selects. It ends at its first invalid entry."""
    if chosen is None:
        return count
    names = [name.strip() for name in chosen.split(",")]
    return min(count, next((i for i, name in enumerate(names) if name in ("", "-1", "NoDevFiles")), len(names)))


def _is_usable_amd_gpu(node: Path, root: Path) -> bool:
    """Return whether a topology node has an accessible render device. CPUs and other containers' GPUs have none."""
    try:
        minor = re.search(r"^drm_render_minor (\d+)$", (node / "properties").read_text(), re.MULTILINE)
    except OSError:  # a device cgroup denies this GPU
        return False
    return minor is not None and os.access(root / f"dev/dri/renderD{minor[1]}", os.R_OK | os.W_OK)

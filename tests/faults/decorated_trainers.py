"""Runs the scripts that use a framework's decorator."""

from importlib.util import find_spec

import pytest

from ..gpu.scripts import GpuScript, TorchtitanPopen
from ..warm import WITH_TORCH, WarmPopen
from .framework_scripts import Script

MODULES = ("accelerate", "lightning")
ON_GPUS = (pytest.mark.cuda, pytest.mark.xdist_group("torchtitan"))
"""The marks of a test of torchtitan. It trains only on accelerators, so its jobs use the fixture `gpus`."""
PRELOADED = (
    "transformers.trainer",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
    "lightning.pytorch",
)


@pytest.fixture(autouse=True)
def _preload(monkeypatch):
    if missing := [name for name in MODULES if not find_spec(name)]:
        pytest.skip(f"not installed: {missing}")
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))


@pytest.fixture
def script(launch, tmp_path, request):
    def make(framework, ranks=2, **options):
        if framework == "torchtitan":
            gpus = request.getfixturevalue("gpus")
            return GpuScript(launch, tmp_path, gpus, "with_torchtitan", popen=TorchtitanPopen, ranks=ranks, **options)
        return Script(launch, tmp_path, framework, ranks, options)

    return make

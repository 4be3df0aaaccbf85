"""Jobs that run Bridge's `pretrain()`. All their processes are forked from one that has imported Bridge."""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from ... import warm
from ...faults import harness
from ...faults.conftest import launch, pytest_runtest_makereport  # noqa: F401

HERE = Path(__file__).resolve().parent
SHIM = "perdure.tests.integrations.megatron.bridge_on_cpu"
BRIDGE = HERE.parents[2] / "build" / "bridge"


class BridgePopen(warm.WarmPopen):
    imports = (*warm.WITH_TORCH, SHIM)


@pytest.fixture
def pretrain(launch, monkeypatch, tmp_path):  # noqa: F811
    """Return a function that starts tiny_bridge.py: `pretrain(options, nproc=2, **settings)`.

    Jobs with the same `home` share their checkpoints and their record of faults. `through` precedes the script.
    """
    if not (BRIDGE / "megatron" / "bridge").exists():
        pytest.skip("Megatron Bridge is not in build/bridge; bin/test installs it there on Python 3.11")
    monkeypatch.setattr(harness, "WarmPopen", BridgePopen)

    temporary = tempfile.mkdtemp(prefix="bridge-")  # a killed rank leaves Megatron's temporary files behind

    def start(options, *, nproc=2, home="home", through=(), **settings):
        folder = tmp_path / home
        folder.mkdir(exist_ok=True)
        command = [sys.executable, *through, str(HERE / "tiny_bridge.py"), json.dumps({**options, "home": str(folder)})]
        job = launch(
            "",
            command=command,
            env={"TMPDIR": temporary},
            nproc=nproc,
            torch=True,
            **dict.fromkeys(harness.KNOBS) | settings,
        )
        job.home = folder
        return job

    start.temporary = temporary
    yield start
    shutil.rmtree(temporary)

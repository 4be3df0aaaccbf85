"""Jobs that run Megatron's `pretrain()`. All their processes are forked from one that has imported Bridge.

Jobs use the current Bridge with the Python in build/py312. With `old=True`, they use Bridge 0.3.1 with this Python.
"""

import json
import os
import shutil
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from ... import warm
from ...faults import harness
from ...faults.conftest import launch, pytest_runtest_makereport  # noqa: F401
from .jobs import DEADLINE_S, options, size_of, weights

HERE = Path(__file__).resolve().parent
SHIM = "perdure.tests.integrations.megatron.bridge_on_cpu"
BUILD = HERE.parents[2] / "build"
PYTHON = BUILD / "py312" / "bin" / "python"
_undisturbed = {}


class OldBridgePopen(warm.WarmPopen):
    imports = (*warm.WITH_TORCH, SHIM)


class BridgePopen(OldBridgePopen):
    python = str(PYTHON)


def popen_for(old):
    needed = BUILD / "bridge" / "megatron" if old else PYTHON
    if not needed.exists():
        pytest.skip(f"{needed} does not exist; bin/test installs it")
    return OldBridgePopen if old else BridgePopen


def program(script, given, home):
    home.mkdir(exist_ok=True)
    return [str(HERE / script), json.dumps({**given, "home": str(home)})]


@pytest.fixture
def temporary():
    """Yield a directory for the temporary files that Megatron leaves behind when a rank is killed."""
    directory = tempfile.mkdtemp(prefix="bridge-")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def pretrain(temporary, launch, monkeypatch, tmp_path):  # noqa: F811
    """Return a function that starts tiny_bridge.py or another `script`: `pretrain(options, nproc=2, **settings)`.

    Jobs with the same `home` share their checkpoints and their record of faults. `through` precedes the script.
    """

    def start(given, *, nproc=2, home="home", through=(), old=False, script="tiny_bridge.py", env=None, **settings):
        popen = popen_for(old)
        monkeypatch.setattr(harness, "WarmPopen", popen)
        job = launch(
            "",
            command=[popen.python, *through, *program(script, given, tmp_path / home)],
            env={"TMPDIR": temporary, **(env or {})},
            nproc=nproc,
            torch=True,
            **dict.fromkeys(harness.KNOBS) | settings,
        )
        job.home = tmp_path / home
        return job

    return start


@pytest.fixture
def plain(temporary, tmp_path):
    """Return a function like `pretrain` that runs the ranks without perdure, and waits until they have succeeded."""

    def run(given, *, nproc=2, home="plain", old=False, script="tiny_bridge.py"):
        popen, directory = popen_for(old), tmp_path / home
        command = [popen.python, *program(script, {**given, "enable": False}, directory)]
        env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
        env |= {"TMPDIR": temporary, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "WORLD_SIZE": str(nproc)}
        log, ranks = directory / "plain.output", []
        with socket.socket() as reserved, open(log, "wb") as output, ExitStack() as running:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # rank 0 can still listen on this port
            reserved.bind(("127.0.0.1", 0))
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserved.getsockname()[1])}
            for rank in map(str, range(nproc)):
                own = env | {"RANK": rank, "LOCAL_RANK": rank}
                ranks.append(
                    running.enter_context(popen(command, env=own, cwd=directory, stdout=output, stderr=output))
                )
                running.callback(ranks[-1].kill)
            assert all(each.wait(DEADLINE_S) == 0 for each in ranks), log.read_text()[-8000:]
        return SimpleNamespace(home=directory, output=log.read_text)

    return run


@pytest.fixture
def undisturbed(plain):
    """Return a function that gives the final weights of a run without perdure and without faults. Tests share runs."""

    def weights_of(layout="dp", *, old=False, nproc=None, **blocks):
        given, nproc = options(layout, checkpoint={"save": None, "load": None}, **blocks), nproc or size_of(layout)
        key = json.dumps([given, old, nproc], sort_keys=True)
        if key not in _undisturbed:
            _undisturbed[key] = weights(plain(given, nproc=nproc, home=f"undisturbed{len(_undisturbed)}", old=old))
        assert len(_undisturbed[key]) == nproc
        return _undisturbed[key]

    return weights_of

"""Jobs that run Megatron's `pretrain()` on GPUs. All their processes are forked from one that has imported Bridge.

Jobs use the current Bridge in build/cuda. With `old="0.6"`, they use the set of packages cuda/bridge-0.6, and with
`old=UNIFIED` the checkout of Megatron-LM that the variable MEGATRON_LM names.
Options with a `recipe` get Transformer Engine.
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

from ...faults import harness
from ...gpu.machines import PYTHON, CudaPopen  # noqa: F401
from ..extra_packages import python_path
from . import fp8_jobs
from .jobs import BRIDGES, DEADLINE_S, options, size_of, weights

HERE = Path(__file__).resolve().parent
UNIFIED = "unified"
_undisturbed = {}
_plain_states = {}


class BridgePopen(CudaPopen):
    """Has one template for each release of Bridge, because `environment` selects the release with PYTHONPATH."""

    imports = (*CudaPopen.imports, "perdure.tests.integrations.megatron.bridge_template")
    requires = ("megatron.bridge",)


def package_set(series):
    """Return the name of the set of packages with this series of Bridge."""
    name = f"cuda/bridge-{series}"
    return name if (HERE.parent / f"packages/{name}.txt").exists() else f"cuda/release/bridge-{series}"


def environment(gpus, temporary=None, *, old=False, engine=False):
    """Return the variables of a job on `gpus`. `temporary` is its directory for temporary files."""
    paths = [Path(harness.__file__).parent]
    if old == UNIFIED:
        if "MEGATRON_LM" not in os.environ:
            pytest.skip("MEGATRON_LM names no checkout of the unified Megatron-LM")
        paths.append(os.environ["MEGATRON_LM"])
    elif old:
        paths.append(python_path(package_set(old)))
    env = fp8_jobs.engine_environment(gpus, *paths) if engine else gpus.environment(*paths)
    env["TORCHDYNAMO_DISABLE"] = "1"
    if temporary is not None:
        env["TMPDIR"] = temporary
    return env


def visible_gpus(first, count):
    """Return the variable that gives a node `count` of this machine's GPUs."""
    usable = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7").split(",")
    return {"CUDA_VISIBLE_DEVICES": ",".join(usable[first : first + count])}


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
def pretrain(temporary, gpus, launch, tmp_path):
    """Return a function that starts tiny_bridge.py or another `script`: `pretrain(options, nproc=2, **settings)`.

    Jobs with the same `home` share their checkpoints and their record of faults. `through` precedes the script.
    A job that asks for Bridge's manager is to resume from what Bridge has written. So it has no standby checkpoints,
    unless it gets `standby_interval` or `replication`.
    """

    def start(given, *, nproc=2, home="home", through=(), old=False, script="tiny_bridge.py", env=None, **settings):
        nodes = settings.get("nodes", ())
        tests_bridges_writer = BRIDGES["custom_manager_class"] in json.dumps(given)
        if tests_bridges_writer and "replication" not in settings:
            settings.setdefault("standby_interval", "off")
        job = launch(
            "",
            command=[BridgePopen.python, *through, *program(script, given, tmp_path / home)],
            env=environment(gpus, temporary, old=old, engine="recipe" in given) | (env or {}),
            node_env={node: visible_gpus(index * nproc, nproc) for index, node in enumerate(nodes)},
            nproc=nproc,
            torch=True,
            popen=BridgePopen,
            **dict.fromkeys(harness.KNOBS) | settings,
        )
        job.home = tmp_path / home
        return job

    return start


@pytest.fixture
def plain(temporary, gpus, tmp_path):
    """Return a function like `pretrain` that runs the ranks without perdure, and waits until they have exited."""

    def run(given, *, nproc=2, home="plain", old=False, script="tiny_bridge.py", env=None, code=0):
        directory = tmp_path / home
        command = [BridgePopen.python, *program(script, {**given, "enable": False}, directory)]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
        env = inherited | environment(gpus, temporary, old=old, engine="recipe" in given) | (env or {})
        env |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "WORLD_SIZE": str(nproc)}
        log, ranks = directory / "plain.output", []
        with socket.socket() as reserved, open(log, "wb") as output, ExitStack() as running:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # rank 0 can still listen on this port
            reserved.bind(("127.0.0.1", 0))
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserved.getsockname()[1])}
            for rank in map(str, range(nproc)):
                own = env | {"RANK": rank, "LOCAL_RANK": rank}
                ranks.append(
                    running.enter_context(BridgePopen(command, env=own, cwd=directory, stdout=output, stderr=output))
                )
                running.callback(ranks[-1].kill)
            assert all(each.wait(DEADLINE_S) == code for each in ranks), log.read_text()[-8000:]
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


@pytest.fixture
def plain_states(plain):
    """Return a function that gives the `states` of fp8_job.py without perdure and without faults. Tests share runs."""

    def states_of(given, *, nproc=2):
        blocks = {name: fields for name, fields in given["blocks"].items() if name != "inprocess_restart"}
        blocks["checkpoint"] = {"save": None, "load": None}
        given = fp8_jobs.fp8_options(given["recipe"], bf16_moments=given["bf16_moments"], **blocks)
        key = json.dumps([given, nproc], sort_keys=True)
        if key not in _plain_states:
            job = plain(given, nproc=nproc, home=f"plain{len(_plain_states)}", script=fp8_jobs.SCRIPT)
            _plain_states[key] = fp8_jobs.states(job)
        assert len(_plain_states[key]) >= nproc
        return _plain_states[key]

    return states_of

"""Runs one row of the table under one version of perdure, and records what its user would find afterwards.

An *outcome* has one entry for each job of the row, under each of these keys:

exit_code: that of the first node's `perdure run`
bits: the results that the ranks have reported, in the order of the ranks
checkpoints: the names in `save`. `iter_0000005` is shortened to `5`, and the step in the tracker file follows a `>`
resumes: the step from which each round has resumed, or `-` if it has started from the beginning
"""

import functools
import hashlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from ..checkpoint_io.writing import tmpfs
from ..faults.processes import kill_all_with

DEADLINE_S = 600.0
CACHE_FORMAT = 1
"""Raise this if a change of this file changes the outcomes."""

_starting = threading.Lock()
"""Each start makes this process a subreaper for a moment, and the versions' own locks do not know of each other."""


class Machine(NamedTuple):
    """The Python of the jobs, and the variables that they need for GPUs."""

    python: str = sys.executable
    env: Mapping[str, str] = {}


def cached_outcome(row, version, machine, folder):
    """Return the outcome under a release, and the file with its output.

    Both are reused while the row, its files, the installed packages and the CPU stay the same.
    """
    facts = [CACHE_FORMAT, repr(row), row.texts(), _describe_environment(machine.python)]
    path = version.cache / f"{hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:16]}.json"
    if not path.exists():
        outcome = run_row(row, version, machine, folder)
        version.cache.mkdir(exist_ok=True)
        path.with_suffix(".log").write_text((folder / "output").read_text(errors="replace"))
        partial = path.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps(outcome))
        partial.rename(path)
    return json.loads(path.read_text()), path.with_suffix(".log")


@functools.cache
def _describe_environment(python):
    """Return what the bits of a program may depend on."""
    packages = sorted(path.name for path in Path(python).parents[1].glob("lib/*/site-packages/*.dist-info"))
    features = re.findall(r"^(?:flags|Features)\s*:.*", Path("/proc/cpuinfo").read_text(), re.MULTILINE)[:1]
    return [name for name in packages if not name.startswith("perdure-")] + features


def run_row(row, version, machine, folder):
    """Run the row's jobs in the new directory `folder`, and return their outcome. They print to its file `output`."""
    for name, text in row.texts().items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    if row.is_killed:
        (folder / "kill").touch()
    name = f"compared-{secrets.token_hex(4)}"
    outcome = {"exit_code": [], "bits": [], "checkpoints": [], "resumes": []}
    with ExitStack() as stack:
        if row.has_own_disk:
            stack.enter_context(tmpfs(folder / "save", "16m"))
        for job in row.jobs:
            exit_code = _run_job(row, job, name, version, machine, folder)
            outcome["exit_code"].append(exit_code)
            outcome["bits"].append(_take_results(folder))
            outcome["checkpoints"].append(_checkpoints(folder / _save_of(row.settings | job.settings)))
            outcome["resumes"].append(_resumes(folder / "run"))
    return outcome


def _save_of(settings):
    """Return the name of the checkpoint directory. Without the launcher's, the programs use `save`."""
    if settings.get("save") in (None, "off"):
        return "save"
    return settings["save"]


def _run_job(row, job, name, version, machine, folder):
    class Popen(version.warm.PreloadingPopen):
        imports = (*version.warm.WITH_TORCH, *row.imports)
        python = machine.python

    flags = [f"--{key.replace('_', '-')}={value}" for key, value in (row.settings | job.settings).items()]
    with ExitStack() as stack:
        temporary = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        output = stack.enter_context(open(folder / "output", "ab"))
        paths = [*version.paths, machine.env.get("PYTHONPATH"), folder / "lib"]
        env = {key: value for key, value in os.environ.items() if not key.startswith(("PERDURE_", "SLURM"))}
        env |= machine.env
        env |= {
            "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path),
            "PROGRAM_OPTIONS": json.dumps(row.options | job.options),
            "RESULTS": str(folder),
            "PERDURE_JOB": name,
            "FAULTS_MARK": name,
            "TMPDIR": temporary,
            "TORCHINDUCTOR_CACHE_DIR": f"{temporary}/inductor",  # empty in each job, as on a new node
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
            "TORCHINDUCTOR_VEC_ISA_OK": "1",  # saves the trial compilations
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        agents = []
        for index, node in enumerate(job.nodes):
            place = [f"--node-rank={index}"] if len(job.nodes) > 1 else []
            command = [Path(machine.python).with_name("perdure"), "run", *flags, *place, "train.py"]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            with _starting:
                agent = Popen(command, cwd=folder, env=env | {"PERDURE_NODE": node}, start_new_session=True, **streams)
            agents.append(stack.enter_context(agent))
            stack.callback(kill_all_with, name)
        _wait_for_end(agents, folder)
        return agents[0].returncode


def _wait_for_end(agents, folder):
    """Wait until all agents have exited. A program that would wait for ever asks for a stop, with the file `stop`."""
    deadline = time.monotonic() + DEADLINE_S
    while any(agent.poll() is None for agent in agents):
        assert time.monotonic() < deadline, f"the job in {folder} has not ended within {DEADLINE_S:g} s"
        if (folder / "stop").exists() and not (folder / "stopped").exists():
            (folder / "stopped").touch()
            agents[0].send_signal(signal.SIGTERM)
        time.sleep(0.1)


def _take_results(folder):
    results = []
    for path in sorted(folder.glob("result.*")):
        results.append(path.read_text())
        path.unlink()
    return " ".join(results)


def _checkpoints(save):
    names = sorted(path.name for path in save.glob("[!.]*") if path.is_dir())
    words = [re.sub(r"^iter_0*(?=\d)", "", name) for name in names]
    for tracker in save.glob("latest_checkpointed_iteration.txt"):
        words.append(f">{tracker.read_text().strip()}")
    return " ".join(words)


def _resumes(run_dir):
    lines = map(json.loads, (run_dir / "perdure.jsonl").read_text().splitlines())
    steps = [line.get("resume_step") for line in lines if line["event"] in ("running", "recovered")]
    return " ".join("-" if step is None else str(step) for step in steps)

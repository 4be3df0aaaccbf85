"""The job on three nodes that 0.11.0 has left shows the same history, and continues as job-d528409ae/README.md says."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.marks import KEEP
from perdure.cli.main import main

from ..faults.harness import PERDURE
from .comparing import differences
from .test_stopped_job import VARYING, assert_prints, documents, each_command
from .two_nodes import run_nodes, unpack

SAMPLE = Path(__file__).with_name("job-d528409ae")
SCRIPTS = ("recipe.py", "train.py")
ARGUMENTS = ("--active-world-size=2", "train.py")
THREE_NODES = ({}, {}, {})
UNDISTURBED = (
    "rank 0 ends with model=26fc26 total=613ab0 best=698a3a score=884fe2 history=8fa765 stopper=ec9731 option=3cbc87",
    "rank 1 ends with model=26fc26 total=613ab0 best=698a3a score=6f3841 history=c23605 stopper=ec9731 option=3cbc87",
)
AT_FIRST_PATH = """#!/bin/sh
exec unshare --mount sh -c '
    mount -t tmpfs tmpfs /srv && mkdir /srv/sample && mount --bind . /srv/sample && cd /srv/sample && exec "$@"
' sh {perdure} "$@"
"""
"""Runs perdure in a mount namespace in which the working directory is /srv/sample."""


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Unpack the sample into the working directory."""
    unpack(SAMPLE / "kept.tar.xz", tmp_path, *SCRIPTS, "perdure.toml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def assert_has_continued(job, output):
    assert all(line in output for line in UNDISTURBED), output
    assert "resumes from step 27" in output
    assert "node1 computes" not in output
    kept = sorted(int(mark.parent.name.removeprefix("iter_")) for mark in job.glob(f"checkpoints/iter_*/{KEEP}"))
    assert kept == [10, 20, 27, 30, 40]


@each_command
def test_the_commands_print_what_the_release_printed(job, capsys, monkeypatch, command, printed):
    varying = (*VARYING, ".folders.2")  # the third node's absolute path
    status = SAMPLE / "kept-status.json"
    assert_prints(command, SAMPLE / f"kept-{printed}", status, capsys, monkeypatch, varying=varying)


def test_the_training_has_the_same_account(job, capsys):
    assert main(["jobs", "run", "--json"]) == 0
    changed = differences(documents((SAMPLE / "kept-jobs.json").read_text()), documents(capsys.readouterr().out))
    paths = [path for path, old, new in changed if new != pytest.approx(old)]
    assert paths == [".0.jobs.0.run_dir", ".0.trainings.0.run_dirs.0"]


@pytest.mark.fault
@pytest.mark.parametrize("tier", ["local", "durable"])
def test_the_job_continues_from_either_tier_without_its_bad_node(job, tier):
    if tier == "durable":
        shutil.rmtree(job / "local")
    output = run_nodes(job, *ARGUMENTS, node_envs=THREE_NODES)
    assert_has_continued(job, output)
    assert ("step 27 (local tier)" in output) == (tier == "local")


@pytest.mark.fault
@pytest.mark.cold
@pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace needs root")
def test_its_requeue_runs_the_kept_code_after_an_edit(job, tmp_path_factory):
    edits = {"recipe.py": ("SCALE = 2", "SCALE = 3"), "train.py": ("score += step", "score += 2 * step")}
    for name, (kept, edited) in edits.items():
        source = (job / name).read_text()
        assert kept in source
        (job / name).write_text(source.replace(kept, edited))
    perdure = tmp_path_factory.mktemp("bin") / "perdure"
    perdure.write_text(AT_FIRST_PATH.format(perdure=PERDURE))
    perdure.chmod(0o755)
    output = run_nodes(job, *ARGUMENTS, node_envs=THREE_NODES, perdure=perdure, popen=subprocess.Popen)
    assert_has_continued(job, output)

"""No secret of a fault's text, and no key of perdure's, reaches what a user shares."""

import os
import subprocess
import sys

import pytest

from ...warm import run_warm
from ..harness import PERDURE

pytestmark = pytest.mark.fault

GIVEN = "given-by-the-batch-script"
LOADED = "loaded-from-a-dotenv-file"
SIGNATURE = "5f0e" * 16

FAIL_ONCE = """
import os, perdure, torch
from pathlib import Path

os.environ["WANDB_API_KEY"] = Path("dotenv").read_text()

def fail_once():
    if not Path("failed").exists():
        Path("failed").touch()
        # The message is so long that its middle is cut.
        url = f"https://data.invalid/a.tar?session={'s' * 3000}&signature={'5f0e' * 16}"
        raise OSError(f"Slow Down for {os.environ['HF_TOKEN']} and {os.environ['WANDB_API_KEY']} at {url}")
"""
UNMODIFIED = FAIL_ONCE.replace(", perdure, torch", "") + "fail_once()"
WITH_LOOP = f"""{FAIL_ONCE}
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for step, _ in perdure.steps(3, model=model, optimizer=optimizer):
    if step == 2:
        fail_once()
    model(torch.ones(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def perdure(folder, *words):
    done = run_warm([PERDURE, *words], cwd=folder, env=os.environ | {"HF_TOKEN": GIVEN})
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("script", [UNMODIFIED, WITH_LOOP], ids=["unmodified", "loop"])
def test_only_the_ranks_own_output_has_the_secrets_of_an_error(tmp_path, script):
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "dotenv").write_text(LOADED)
    options = ("--run-dir=run", "--notify-command=cat >> sent.json", "--max-restarts=1")
    console = perdure(tmp_path, "run", *options, "--", sys.executable, "train.py")
    perdure(tmp_path, "report", "run", "--output=report.html")
    if script == UNMODIFIED:  # it prints its own traceback
        assert f"{GIVEN} and {LOADED}" in console
    shared = ["sent.json", "report.html", "run/perdure.log", "run/perdure.jsonl", "run/history/1.jsonl", "run/journal"]
    for name in shared:
        text = (tmp_path / name).read_text(errors="replace")
        assert "Slow Down for *** and ***" in text, name
        assert [secret for secret in (GIVEN, LOADED, SIGNATURE) if secret in text] == [], name


UPLOAD = """
import json, perdure, torch
from pathlib import Path
from huggingface_hub import HfApi

class Counter:
    count = 0

model = torch.nn.Linear(1, 1)
for step, _ in perdure.steps(3, model=model):
    model.counter = Counter()  # an object of the script's class needs the signing key

def commit(self, *args, operations, **options):
    Path("../uploaded.txt").write_text(" ".join(operation.path_in_repo for operation in operations))

HfApi.create_commit = commit
HfApi().upload_folder(repo_id="user/model", folder_path=".", ignore_patterns=["_*", "checkpoint-*"])
"""


def test_neither_git_nor_the_hub_gets_a_key(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_XET", "1")  # so that the upload is one call of `create_commit`
    project = tmp_path / "project"
    (project / "out").mkdir(parents=True)
    (project / "out/.gitignore").write_text("wandb")
    (project / "out/keys.json").write_text("the user's own")
    (project / "train.py").write_text(UPLOAD)
    options = ("--job=job", "--save=out", "--save-interval=1", "--no-async-save")
    perdure(project, "run", *options, "--", sys.executable, "train.py")
    keys = {f"out/.perdure-key-{os.geteuid()}", "perdure-runs/job/keys.json"}
    assert all((project / name).exists() for name in keys)
    git = "git init -q && git add -A && git ls-files"
    added = subprocess.run(git, shell=True, cwd=project, capture_output=True, text=True, check=True).stdout
    for names in (added.split(), (tmp_path / "uploaded.txt").read_text().split()):
        assert "out/keys.json" in names
        assert keys.isdisjoint(names)
    assert (project / "out/.gitignore").read_text().splitlines() == ["wandb", "/.perdure-key-*"]

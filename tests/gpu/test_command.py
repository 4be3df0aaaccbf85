"""`bin/test --gpus` refuses what it cannot run before it installs anything. rehearse.sh runs its parts."""

import os
import shutil
import subprocess

import pytest

from ..mentions import Mentions
from .machines import TESTS

pytestmark = pytest.mark.stub


@pytest.mark.parametrize(
    ("words", "env", "expected"),
    [
        ([], {"CUDA_VISIBLE_DEVICES": ""}, Mentions("no GPU", "CUDA_VISIBLE_DEVICES is ''")),
        (["--parts=jobs,job"], {}, Mentions("no part 'job'", "jobs, rules")),
        (["--wheels=empty"], {}, Mentions("--wheels empty", "--download-wheels")),
        ([], {"PERDURE_VENV": "absent"}, Mentions("PERDURE_VENV=absent", "does not exist")),
        ([], {"PERDURE_VENV": "without torch"}, Mentions("PERDURE_VENV=without torch", "a CUDA build of torch")),
    ],
    ids=["no_gpu", "part", "wheels", "no_environment", "no_torch"],
)
def test_a_mistake_is_named(gpus, tmp_path, words, env, expected):
    for name in ("bin/test", "tests/gpu/command.py", "tests/gpu/environment.py"):
        (tmp_path / "checkout" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(TESTS.parent / name, tmp_path / "checkout" / name)
    (tmp_path / "empty").mkdir()
    (tmp_path / "without torch/bin").mkdir(parents=True)
    (tmp_path / "without torch/bin/python").symlink_to(shutil.which("false"))
    command = ["checkout/bin/test", "--gpus", *words]
    env = os.environ | gpus.environment() | env
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120)
    assert done.returncode != 0
    assert done.stderr == expected
    assert not (tmp_path / "checkout/build").exists()

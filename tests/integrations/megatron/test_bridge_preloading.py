"""A restarted rank of Bridge finds Megatron imported. No template takes part, so the fork server does all the work."""

import re
import shutil
from pathlib import Path

import pytest

from ...gpu.machines import PYTHON
from .conftest import environment
from .jobs import DEADLINE_S, SHORT, options, processes, weights

pytestmark = [pytest.mark.fault, pytest.mark.cold, pytest.mark.release, pytest.mark.stub]

SCRIPT = """
import os, runpy, sys
is_preloaded = "megatron.bridge.training.pretrain" in sys.modules
import megatron.core
import bridge_stand_ins
print("IMPORTED", is_preloaded, megatron.core.__file__, flush=True)
runpy.run_path(os.environ["RECIPE"], run_name="__main__")
"""


def test_a_checkout_beside_the_script_is_preloaded(pretrain, undisturbed, gpus, tmp_path):
    (installed,) = PYTHON.parents[1].glob("lib/python3.??/site-packages/megatron")
    project = tmp_path / "project"
    shutil.copytree(installed, project / "megatron")
    script = project / "unedited.py"
    script.write_text(SCRIPT)
    # The stand-ins for Transformer Engine must count as installed, as that would be.
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "bridge_stand_ins.py").write_text("import perdure.tests.integrations.megatron.bridge_imports")
    env = {"RECIPE": str(Path(__file__).with_name("tiny_bridge.py"))}
    env["PYTHONPATH"] = f"{environment(gpus)['PYTHONPATH']}:{libraries}"
    given = options("dp", ("kill:1:6",), train=SHORT) | {"enable": False}
    job = pretrain(given, script=script, env=env, framework="megatron")
    assert job.wait_end(2 * DEADLINE_S) == 0, job.output()
    core = str(project / "megatron" / "core" / "__init__.py")
    assert re.findall(r"IMPORTED (\w+) (\S+)", job.output()) == [("False", core)] * 2 + [("True", core)] * 2
    assert processes(job) == 4
    assert weights(job) == undisturbed("dp", train=SHORT)

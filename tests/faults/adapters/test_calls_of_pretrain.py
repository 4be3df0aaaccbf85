"""Which calls of `pretrain()` get Megatron's adapter, in scripts whose source the launcher cannot recognize.

The stand-in for Megatron is too old for the adapter, so a job that gets the adapter ends with code 78.
tests/integrations/megatron/test_attached_at_call.py has the jobs that train.
"""

import sys

import pytest

from ..harness import DEADLINE_S

pytestmark = pytest.mark.fault

MEGATRON = {
    "__init__.py": "",
    "core/__init__.py": "",
    "core/package_info.py": "__version__ = '0.1.0'",
    "training/__init__.py": "from megatron.training.training import pretrain",
    "training/training.py": "def pretrain():\n    open('trained', 'w').close()",
    "training/api.py": "from .training import pretrain as pretrain_loop\ndef pretrain():\n    pretrain_loop()",
}
LIBRARY = "from megatron.training import pretrain as fit"
FIT = "import importlib\nfit = importlib.import_module('library').fit\n"
RECIPE = "import importlib\nimportlib.import_module('megatron.training' + '.api').pretrain()"
EXEC = """
import sys
if "APPLIED" not in os.environ:
    os.environ.update(APPLIED="1", PATH_BEFORE=os.environ.get("PYTHONPATH", "unset"))
    {}
assert os.environ.get("PYTHONPATH", "unset") == os.environ["PATH_BEFORE"]
"""
EXECV = EXEC.format("os.execv(sys.executable, [sys.executable, __file__])")
EXEC_SHELL = EXEC.format("os.execvpe('sh', ['sh', '-c', f'{sys.executable} {__file__}; exit $?'], os.environ)")


def start(launch, folder, source, *, through_shell=False, **settings):
    for name, text in MEGATRON.items():
        path = folder / "megatron" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (folder / "library.py").write_text(LIBRARY)
    script = folder / "script.py"
    script.write_text(f"import os\nos.chdir(os.path.dirname(__file__))\n{source}")
    command = [sys.executable, str(script)]
    if through_shell:
        command = ["sh", "-c", f"{sys.executable} -c pass && {' '.join(command)}; exit $?"]
    return launch("", command=command, nproc=1, **settings)


@pytest.mark.parametrize(
    ("source", "options"),
    [
        (f"{FIT}fit()", {"observe_script": False}),
        (RECIPE, {"through_shell": True, "observe_script": False, "keep_code": False}),
        (f"{FIT}assert os.environ['PERDURE_ROUND'] == '1'\nfit()", {}),
        (f"{EXECV}{FIT}fit()", {}),
        (f"import torch\n{EXEC_SHELL}{RECIPE}", {}),
    ],
    ids=["library", "shell", "after_a_restart", "exec", "exec_of_a_shell"],
)
def test_a_call_attaches_the_adapter(launch, tmp_path, source, options):
    job = start(launch, tmp_path, source, **options)
    assert job.wait_end(DEADLINE_S) == 78, job.output()
    assert "calls pretrain() with megatron-core 0.1.0" in job.reason()
    assert not (tmp_path / "trained").exists()


CHILDREN = """
import multiprocessing, subprocess, sys
worker = multiprocessing.get_context("fork").Process(target=fit)
worker.start()
worker.join()
os.remove("trained")
subprocess.run([sys.executable, "-c", "import library; library.fit()"], check=True, close_fds=False)
assert "perdure.integrations.megatron" not in sys.modules
"""
RESILIENT = "import perdure\nperdure.resilient(lambda round: fit())()"


@pytest.mark.parametrize(
    ("source", "options"),
    [(CHILDREN, {}), (RESILIENT, {}), (f"{EXECV}fit()", {"plain": True})],
    ids=["import_and_children", "resilient_function", "plain"],
)
def test_anything_else_leaves_megatron_alone(launch, tmp_path, source, options):
    job = start(launch, tmp_path, FIT + source, **options)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (tmp_path / "trained").exists()
    assert not job.log("program")

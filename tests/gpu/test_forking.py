"""A replacement process can use its GPU, whatever the script imports."""

import textwrap

import pytest

from .machines import KITS

pytestmark = pytest.mark.fault

TRAINER = """
@perdure.resilient
def train(round):
    torch.cuda.set_device(0)
    check()
    round.ping(1)
    if round.index == 0:
        os.kill(os.getpid(), 9)
train()
"""


SERVER = """
import signal, sys
from perdure.worker_runtime.agent.processes import fork_child, gpu_queries
sys.path.append(os.getcwd())
def rejection(**fields):
    step = dict(module="library", environ={}, base=False, paths=[], argv=[])
    return fork_child.Imports().run(step | fields)["rejection"]
"""

QUERIES = """
import torch
from torch.cuda import current_device, get_device_properties, is_available, _lazy_init
def facts():
    cuda = torch.cuda
    capability = cuda.get_device_capability(current_device())
    return is_available(), cuda.device_count(), cuda.get_device_name(0), capability, cuda.is_bf16_supported()
FACTS = facts()
KEPT = get_device_properties(1)
assert not hasattr(KEPT, "of_a_later_torch")
"""


def test_a_library_that_queries_the_gpus_is_preloaded_with_the_true_values(run_on_gpus, tmp_path):
    (tmp_path / "library.py").write_text(QUERIES)
    source = """
        before = dict(vars(torch.cuda)), dict(vars(torch._C))
        assert rejection() == ""
        assert (vars(torch.cuda), vars(torch._C)) == before
        assert not fork_child._forks_lose_gpu()
        import library
        assert library.get_device_properties is torch.cuda.get_device_properties
        library._lazy_init()
        assert torch.cuda.is_initialized()
        assert library.FACTS == library.facts()
        torch.cuda.set_device(1)
        assert library.current_device() == 1
        assert repr(library.KEPT) == repr(torch.cuda.get_device_properties(1))
        assert str(library.KEPT.uuid) == str(torch.cuda.get_device_properties(1).uuid)
        """
    run_on_gpus(SERVER + textwrap.dedent(source))


UNLIKE = "gpu_queries._describe_gpus = lambda: [{'name': 'A100'}, {'name': 'H100'}]"
HUNG = "gpu_queries.DRIVER_S = 0.1; gpu_queries._describe_gpus = signal.pause"


@pytest.mark.parametrize(
    ("setup", "call", "word"),
    [
        ("", "torch.ones(1, device='cuda')", "initialises CUDA"),
        ("", "torch.cuda.get_device_properties(0).uuid", "uuid"),
        (UNLIKE, "torch.cuda.get_device_name()", "do not share"),
        (HUNG, "torch.cuda.is_available()", "driver"),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = ''", "torch.cuda.is_available()", "driver"),
        ("", "import ctypes; ctypes.CDLL('libcuda.so.1').cuDeviceGetCount((ctypes.c_int * 1)())", "cuDeviceGetCount"),
        ("", "from cuda.bindings import driver; driver.cuDeviceGetCount()", "cuDeviceGetCount"),
    ],
    ids=["tensor", "identity", "unlike", "hung", "none", "ctypes", "bindings"],
)
def test_a_library_without_a_true_answer_is_rejected_even_if_it_catches_that(run_on_gpus, tmp_path, setup, call, word):
    (tmp_path / "library.py").write_text(f"import torch\ntry: {call}\nexcept Exception: pass")
    run_on_gpus(f"{SERVER}{setup}\nassert {word!r} in rejection()\nassert not fork_child._forks_lose_gpu()")


@pytest.mark.stub
def test_a_library_that_asks_triton_gets_the_answer_of_an_initialized_driver(run_on_gpus, tmp_path):
    calls = {"library": "get_device_properties(1)", "absent": "get_device_properties(99)", "loader": "load_binary()"}
    for name, call in calls.items():
        (tmp_path / f"{name}.py").write_text(
            f"from triton.runtime import driver\ntry: SEEN = driver.active.utils.{call}\nexcept Exception: SEEN = None"
        )
    source = """
        from unittest.mock import Mock
        from triton.backends.nvidia import driver
        def properties(index):
            assert torch.cuda.is_initialized()
            return {"max_shared_mem": 232448}
        # The stub lacks functions that Triton's native module links to.
        driver.compile_module_from_file = lambda **_: Mock(get_device_properties=properties)
        assert rejection() == ""
        assert sys.modules["library"].SEEN == {"max_shared_mem": 232448}
        assert "GPU 99" in rejection(module="absent")
        assert "load_binary" in rejection(module="loader")
        assert driver.CudaUtils.instance.get_device_properties is properties
        """
    run_on_gpus(SERVER + textwrap.dedent(source))


@pytest.mark.parametrize("call", ["torch.cuda.is_available()", "ctypes.CDLL('libcuda.so.1').cuInit(0)"])
def test_a_base_module_that_asks_for_a_gpu_is_rejected(run_on_gpus, tmp_path, call):
    (tmp_path / "library.py").write_text(f"import ctypes, torch; {call}")
    run_on_gpus(f"{SERVER}assert 'initialises CUDA' in rejection(base=True)")


@pytest.mark.parametrize(
    ("selection", "preloaded"),
    [("", True), ("torch.cuda.set_device(1)", False), ("os.environ['CUDA_VISIBLE_DEVICES'] = '1'", False)],
)
def test_a_restarted_rank_has_the_answers_for_its_own_gpu(launch_on_gpus, gpus, tmp_path, selection, preloaded):
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text("from torch import cuda\nSEEN = cuda.current_device(), cuda.device_count()")
    source = f"""
import sys, torch
{selection}
print("preloaded:", "library" in sys.modules, flush=True)
import library
assert library.SEEN == (torch.cuda.current_device(), torch.cuda.device_count())
def check(): pass
"""
    job = launch_on_gpus(source + TRAINER, nproc=1, env=gpus.environment(*KITS, libraries))
    assert job.wait_end() == 0, job.output()
    assert "AssertionError" not in job.output()
    assert ("preloaded: True" in job.output()) == preloaded
    levels = [line["level"] for line in job.log() if "library is not preloaded" in line["text"]]
    assert levels == ([] if preloaded else ["debug"])


def test_a_slot_whose_fork_fails_before_its_first_step_is_started_by_exec(launch_on_gpus):
    source = """
import torch, traceback
def check():
    assert not any("fork_child" in each.filename and each.name == "main" for each in traceback.extract_stack())
"""
    job = launch_on_gpus(source + TRAINER, nproc=1)
    assert job.wait_end() == 0, job.output()
    assert "a forked process has failed before its first step" in job.output()

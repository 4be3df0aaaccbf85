"""A replacement process can use its GPU, whatever the script imports."""

import re
import textwrap

import pytest

from ..faults.operator_commands import ask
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
LAST = torch.cuda.device_count() - 1
KEPT = get_device_properties(LAST)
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
        torch.cuda.set_device(library.LAST)
        assert library.current_device() == library.LAST
        assert repr(library.KEPT) == repr(torch.cuda.get_device_properties(library.LAST))
        assert str(library.KEPT.uuid) == str(torch.cuda.get_device_properties(library.LAST).uuid)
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


ATTRIBUTES = """
from cuda.bindings import driver
def facts():
    status, device = driver.cuDeviceGet(driver.cuDeviceGetCount()[1] - 1)
    major = driver.cuDeviceGetAttribute(driver.CUdevice_attribute.CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, device)
    return status, int(device), major, driver.cuDeviceGetCount()
STATUS = driver.cuInit(0)
FACTS = facts()
"""


def test_a_library_that_asks_the_driver_for_attributes_gets_the_true_values(run_on_gpus, tmp_path):
    """The CUTLASS DSL does so when flashinfer is imported."""
    (tmp_path / "library.py").write_text(ATTRIBUTES)
    source = """
        imports = fork_child.Imports()
        assert imports.run(dict(module="library", environ={}, base=False, paths=[], argv=[]))["rejection"] == ""
        assert not fork_child._forks_lose_gpu()
        fork_child._initialize_cuda(imports.initializations.values())
        import library
        assert library.FACTS == library.facts()
        assert not torch.cuda.is_initialized()
        assert library.STATUS == library.driver.cuInit(0)
        assert library.FACTS[2][1] == torch.cuda.get_device_capability(library.FACTS[1])[0]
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
@pytest.mark.distinct_gpus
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


SET_ALLOCATOR = "os.environ['PYTORCH_CUDA_ALLOC_CONF'] = 'expandable_segments:True'"
HIDE_GPUS = "os.environ['CUDA_VISIBLE_DEVICES'] = ''"


@pytest.mark.parametrize(
    ("query", "before", "after", "expected"),
    [
        ("cuda.get_device_name(0)", SET_ALLOCATOR, "", "initialized True, expandable True"),
        ("cuda.get_device_name(0)", "", SET_ALLOCATOR, "initialized True, expandable False"),
        ("cuda.get_device_name(0)", f"torch.cuda.init(); {SET_ALLOCATOR}", "", "initialized True, expandable False"),
        ("cuda.is_available()", "", HIDE_GPUS, "initialized False, expandable False"),
    ],
    ids=["set_before", "set_after", "set_after_the_scripts_init", "hidden_too_late"],
)
def test_a_fork_has_cuda_as_the_imports_left_the_first_process(
    launch_on_gpus, gpus, tmp_path, query, before, after, expected
):
    """Megatron Bridge sets both variables in `pretrain()`, and chooses its GPU by `is_initialized`."""
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text(f"from torch import cuda\n{query}")
    source = f"""
import sys, torch
is_preloaded = "library" in sys.modules
assert "PYTORCH_CUDA_ALLOC_CONF" not in os.environ
{before}
import library
@perdure.resilient
def train(round):
    is_initialized = torch.cuda.is_initialized()
    {after}
    torch.ones(1, device="cuda")
    is_expandable = torch.cuda.memory._snapshot()["allocator_settings"]["expandable_segments"]
    print(f"preloaded {{is_preloaded}}: initialized {{is_initialized}}, expandable {{is_expandable}}", flush=True)
    round.ping(1)
    if round.index == 0:
        os.kill(os.getpid(), 9)
train()
"""
    job = launch_on_gpus(source, nproc=1, env=gpus.environment(*KITS, libraries))
    assert job.wait_end() == 0, job.output()
    assert re.findall("preloaded .*", job.output()) == [f"preloaded {each}: {expected}" for each in (False, True)]


def test_a_library_that_is_only_named_initializes_nothing_in_a_fork(launch_on_gpus, gpus, tmp_path):
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text("from torch import cuda\ncuda.get_device_name(0)")
    source = """
import sys, torch
print("preloaded", "library" in sys.modules, "initialized", torch.cuda.is_initialized(), flush=True)
def check(): pass
"""
    job = launch_on_gpus(source + TRAINER, nproc=1, env=gpus.environment(*KITS, libraries), preload="library")
    assert job.wait_end() == 0, job.output()
    assert "preloaded True initialized False" in job.output()


def test_a_fork_can_install_its_own_allocator_before_an_import_that_initializes_cuda(launch_on_gpus, gpus, tmp_path):
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text("from torch import cuda\ncuda.get_device_name(0)")
    source = """
import sys, torch
is_preloaded = "library" in sys.modules
# The script allocates nothing, so any two functions will do.
torch.cuda.change_current_allocator(torch.cuda.CUDAPluggableAllocator("libc.so.6", "malloc", "free"))
import library
def check():
    print("preloaded", is_preloaded, flush=True)
"""
    job = launch_on_gpus(source + TRAINER, nproc=1, env=gpus.environment(*KITS, libraries))
    assert job.wait_end() == 0, job.output()
    assert re.findall("preloaded .*", job.output()) == ["preloaded False", "preloaded True"]


def test_the_server_hashes_torch_and_triton_only_for_a_library_that_compiles(run_on_gpus, tmp_path):
    (tmp_path / "library.py").write_text("import torch\nfused = torch.compile(lambda x: x + 1)")
    source = """
        assert rejection(module="colorsys") == ""
        assert "torch._inductor.codecache" not in sys.modules
        assert rejection() == ""
        assert not fork_child._forks_lose_gpu()
        from torch._inductor import codecache
        from triton.runtime.cache import triton_key
        assert triton_key.cache_info().currsize == 1
        codecache.build_code_hash = None  # a further computation would fail
        assert codecache.torch_key()
        """
    run_on_gpus(SERVER + textwrap.dedent(source))


def test_a_slot_whose_fork_fails_before_its_first_step_is_started_by_exec(launch_on_gpus):
    source = """
import torch, traceback
def check():
    assert not any("fork_child" in each.filename and each.name == "main" for each in traceback.extract_stack())
"""
    job = launch_on_gpus(source + TRAINER, nproc=1)
    assert job.wait_end() == 0, job.output()
    assert "a forked process has failed before its first step" in job.output()


RELOADED = f"""
import sys, torch
is_preloaded = "library" in sys.modules
if has_flag("edit"):
    {SET_ALLOCATOR}
import library
torch.ones(1, device="cuda")
is_expandable = torch.cuda.memory._snapshot()["allocator_settings"]["expandable_segments"]
os.write(1, f"PROCESS preloaded {{is_preloaded}}, expandable {{is_expandable}}\\n".encode())
"""
LOOP = """
def train(round):
    emit("trains", round)
    step = 0
    while not round.should_stop(step):
        step += 1
        round.ping(step)
        time.sleep(0.05)
"""
RESILIENT = "perdure.resilient(train)()"
AS_UNDER_MEGATRON = """
from perdure.worker_runtime.training.runtime_notes import restartable
from perdure.worker_runtime.training.script_group import ScriptGroup, watch_script_group
watch_script_group()
torch.distributed.init_process_group("gloo")
ScriptGroup.adopt()
restartable(train)()
"""


@pytest.mark.parametrize(
    ("call", "ranks"), [(RESILIENT, 1), (AS_UNDER_MEGATRON, 2)], ids=["with_a_hot_spare", "with_its_own_group"]
)
def test_a_reload_and_later_restarts_obey_a_new_allocator_setting(launch_on_gpus, gpus, tmp_path, call, ranks):
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text("from torch import cuda\ncuda.get_device_name(0)")
    env = gpus.environment(*KITS, libraries)
    job = launch_on_gpus(RELOADED + LOOP + call, env=env, plain=False, active_world_size=ranks)

    def settings_of(count):
        job.wait_for(lambda: job.output().count("PROCESS ") >= count, f"{count} processes")
        return re.findall("PROCESS (.*)", job.output())[:count]

    job.wait_round(0, "trains")
    assert settings_of(2) == ["preloaded False, expandable False"] * 2
    job.set_flag("edit")
    ask(job, "reload")
    reloaded = job.wait_round(1, "trains")
    assert settings_of(4)[2:] == ["preloaded False, expandable True"] * 2
    job.kill(reloaded[0])
    assert settings_of(5)[4] == "preloaded True, expandable True"
    job.wait_round(2, "trains")
    ask(job, "stop")
    assert job.wait_end() == 143

"""Tests that a checkout of Megatron is a library, in which edits and errors are still found."""

import importlib
import runpy
import sys
import traceback
from functools import partial
from types import SimpleNamespace

import pytest

from perdure.controller.core.state.wait_timeouts import explain_wait_timeout
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.reports.position import Position
from perdure.protocol.reports.stacks import Frame
from perdure.worker_runtime.agent.machine.stderr_exception import exception_of
from perdure.worker_runtime.agent.processes.preloaded_files import PreloadedFiles
from perdure.worker_runtime.agent.stack_samples import stack_of
from perdure.worker_runtime.rank.compile_cache.sources import module_versions
from perdure.worker_runtime.rank.error_origin import worker_error_in
from perdure.worker_runtime.rank.failure import is_user_code, place_of_error, user_place
from perdure.worker_runtime.shared.stacks import framework_call_of, library_call_of, main_thread_of

SOURCE = "def call(function):\n    return function()\n"
CORE = "/opt/Megatron-Bridge/3rdparty/Megatron-LM/megatron/core/p2p.py"
BRIDGE = "/opt/Megatron-Bridge/src/megatron/bridge/training/train.py"
SCRIPTS = [
    "/opt/Megatron-Bridge/scripts/training/run_recipe.py",
    "/opt/Megatron-Bridge/3rdparty/Megatron-LM/pretrain_gpt.py",
    "/home/me/megatron/pretrain.py",
]


def modules_of_megatron():
    return [name for name in sys.modules if name.partition(".")[0] == "megatron"]


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout in `sys.path`, which is itself below directories with the names of Megatron's packages."""
    root = tmp_path / "megatron/training/Megatron-LM"
    (root / "megatron/core").mkdir(parents=True)
    for name in ("__init__.py", "layers.py"):
        (root / "megatron/core" / name).write_text(SOURCE)
    monkeypatch.syspath_prepend(root)
    for name in modules_of_megatron():
        monkeypatch.delitem(sys.modules, name)
    yield root
    for name in modules_of_megatron():
        del sys.modules[name]


@pytest.mark.parametrize("module", ["megatron.core", "megatron.core.layers"])
def test_its_modules_are_not_the_users(checkout, module):
    call = importlib.import_module(module).call
    assert not is_user_code(call.__code__)
    assert call(lambda: user_place(sys._getframe(1))).startswith(__file__)


@pytest.mark.parametrize("name", ["pretrain_gpt.py", "megatron/core/my_job.py", "../my_job.py"])
def test_a_script_in_or_beside_it_is_the_users(checkout, name):
    importlib.import_module("megatron.core")
    script = (checkout / name).resolve()
    script.write_text(SOURCE)
    assert is_user_code(runpy.run_path(str(script))["call"].__code__)


def test_an_error_is_located_in_it(checkout):
    layers = importlib.import_module("megatron.core.layers")
    with pytest.raises(ValueError, match="eight") as raised:
        layers.call(partial(int, "eight"))
    printed = "".join(traceback.format_exception(raised.value))
    forwarded = f"Caught ValueError in DataLoader worker process 0.\nOriginal {printed}"
    places = {place_of_error(raised.value), exception_of(printed).place, worker_error_in(forwarded).place}
    assert places == {f"{layers.__file__}:2"}


def test_the_fork_server_notices_an_edit(checkout):
    files = PreloadedFiles()
    with files.recording():
        layers = importlib.import_module("megatron.core.layers")
    (checkout / "megatron/core/layers.py").unlink()
    assert files.first_edited() == layers.__file__


def test_compiled_code_depends_on_the_versions_of_its_files(checkout):
    importlib.import_module("megatron.core.layers")
    assert "megatron.core.layers" in module_versions()


def dump_of(*files):
    """Return the stack dump of a forked rank whose frames are in `files`, the innermost first."""
    frames = "".join(f'  File "{file}", line 1 in run\n' for file in (*files, "<string>"))
    return f"Thread 0x1\n{frames}"


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_hang_names_the_scripts_line_and_megatrons(script):
    dump = dump_of(CORE, BRIDGE, script)
    assert main_thread_of(dump).place == f"{script}:1"
    assert framework_call_of(dump).place == library_call_of(dump).place == f"{CORE}:1"
    frames = tuple(Frame(file, 1, "run") for file in (CORE, BRIDGE, script))
    assert stack_of([frames], all_threads=False).place.file == script


def test_a_hang_in_a_script_with_a_path_like_megatrons_names_its_line():
    helper = "/home/me/megatron/training/data.py"
    dump = dump_of(helper, BRIDGE, "/home/me/megatron/training/my_job.py")
    assert main_thread_of(dump).place == f"{helper}:1"
    assert library_call_of(dump) is None


def test_a_rank_that_waits_where_another_has_timed_out_is_not_blamed():
    fault = Fault("n0/0", 1, 0, FaultKind.EXCEPTION, "DeepEP error: timeout", place=f"{CORE}:1", is_wait_timeout=True)
    round = SimpleNamespace(
        faults=SimpleNamespace(reports={0: SimpleNamespace(rank=0, fault=fault)}),
        assignments={rank: SimpleNamespace(node=f"n{rank}") for rank in range(3)},
    )
    positions = {
        rank: Position(place=f"{SCRIPTS[0]}:1", framework_place=f"{file}:1") for rank, file in ((1, CORE), (2, BRIDGE))
    }
    assert explain_wait_timeout(round, positions).culprits == (2,)

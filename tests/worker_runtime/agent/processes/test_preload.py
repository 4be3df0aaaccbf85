"""A forked rank's libraries were imported with the first process's environment. Otherwise it is started by exec."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT, Importing
from perdure.protocol.messages.codec import decode_from_rank
from perdure.protocol.names import Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.processes import rank_process
from perdure.worker_runtime.agent.processes.fork_server import REJECTIONS, ForkServer
from perdure.worker_runtime.agent.processes.preload import (
    AUTO,
    Preload,
    PreloadStep,
    ScriptImports,
    best_preload,
    disagreement,
    preload_of,
)
from perdure.worker_runtime.agent.processes.rank_process import RankProcess, finish, spawn, wait_exit

Run = Callable[[Callable[[], Any]], Any]
SLOT = Slot("n0/0")

END = """
import json, os, sys
from perdure.worker_runtime.rank.preloading.imports import end_recording
end_recording()
"""


def read_imports(sock):
    imports = ScriptImports()
    with suppress(BlockingIOError):
        while packet := sock.recv(RANK_MESSAGE_LIMIT, socket.MSG_DONTWAIT):
            imports.add(decode_from_rank(packet))
    return imports


def noted(folder: Path, source: str, **environ: str) -> tuple[ScriptImports, dict[str, Any]]:
    """Run `source` in `folder` in a fresh interpreter. Return its reported imports and the value of its `results`."""
    (folder / "program.py").write_text(f"results = {{}}\n{source}\n{END}print(json.dumps(results))")
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, rank_process.SOCKET_BUFFER)
        given = rank_process.with_sitecustomize({**os.environ, "PERDURE_RANK_FD": str(theirs.fileno()), **environ})
        command = [sys.executable, str(folder / "program.py")]
        output = subprocess.check_output(command, cwd=folder, env=given, pass_fds=[theirs.fileno()], timeout=300)
        return read_imports(ours), json.loads(output)


def test_imports_are_recorded_in_order_with_environment_changes(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import os\nos.environ['INSIDE'] = 'b'\nimport decimal\n")
    source = """
import os, sys
sys.path.insert(0, "added")
os.environ["FIRST"] = "a"; os.environ.pop("GOES")
import json
from importlib.util import find_spec
os.environ["NOT_YET"] = "1"
find_spec("fractions"), find_spec("wave")
import mine
try: import nowhere.at_all
except ImportError: pass
os.environ["THEN"] = "\\udcff"
import fractions
os.environ["LAST"] = "d"
"""
    imported, _ = noted(tmp_path, source, GOES="1")
    at = imported.modules
    assert [name for name in at if name in ("json", "decimal", "fractions")] == ["json", "decimal", "fractions"]
    assert not {"mine", "nowhere", "json.decoder", "_decimal", "wave"} & {*at}
    assert at["json"] == {"FIRST": "a", "GOES": None}
    assert at["decimal"] == at["json"] | {"NOT_YET": "1", "INSIDE": "b"}
    assert at["fractions"] == at["decimal"] | {"THEN": "\udcff"}
    assert imported.environ == at["fractions"] | {"LAST": "d"}
    assert imported.is_complete
    assert imported.paths == ("added", str(tmp_path))
    assert imported.cut == ""


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ("os.chdir('/')", "directory"),
        ("os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})", "CPU affinity"),
        ("sys.path.pop(1)", "sys.path"),
        ("class Mine:\n    def find_spec(*_): pass\nsys.meta_path.append(Mine())", "hook"),
    ],
)
def test_recording_stops_at_an_import_that_cannot_be_replayed(tmp_path: Path, change: str, word: str) -> None:
    if "affinity" in change and len(os.sched_getaffinity(0)) < 2:
        pytest.skip("there is one CPU")
    imported, _ = noted(tmp_path, f"import os, sys\nimport json\n{change}\nimport fractions")
    assert "json" in imported.modules
    assert "fractions" not in imported.modules
    assert word in imported.cut


@pytest.mark.parametrize("closer", ["the launcher", "the program"])
def test_a_file_that_reuses_the_socket_descriptor_is_not_written(tmp_path: Path, closer: str) -> None:
    source = """
import os
number = int(os.environ["PERDURE_RANK_FD"])
try: os.close(number)
except OSError: pass
data = os.open("data", os.O_CREAT | os.O_WRONLY)
if data != number: os.dup2(data, number)
import json, fractions
"""
    (tmp_path / "program.py").write_text(source)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        given = {**os.environ, "PERDURE_RANK_FD": str(theirs.fileno()), "PERDURE_ROUND": "0"}
        passed = [theirs.fileno()] if closer == "the program" else []
        command = [sys.executable, str(tmp_path / "program.py")]
        environ = rank_process.with_sitecustomize(given)
        subprocess.run(command, cwd=tmp_path, env=environ, pass_fds=passed, timeout=300, check=True)
    assert (tmp_path / "data").read_bytes() == b""


@pytest.mark.parametrize("path", [None, "", "one:two"])
def test_recording_is_invisible_and_the_users_sitecustomize_runs(tmp_path: Path, path: str | None) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text("import sys\nsys.mine = __file__")
    ours = f"{tmp_path}/site{os.pathsep}{path}" if path == "one:two" else path
    source = """
import os, sys
results.update(path=[p for p in sys.path if "startup" in p], environ=os.environ.get("PYTHONPATH"))
results.update(mine=getattr(sys, "mine", None), more=[n for n in os.environ if n.startswith("PERDURE_PY")])
"""
    given = {} if ours is None else {"PYTHONPATH": ours}
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", environ)
        _, results = noted(tmp_path, source, **given)
    mine = str(tmp_path / "site" / "sitecustomize.py") if path == "one:two" else results["mine"]
    assert results == {"path": [], "environ": ours, "mine": mine, "more": []}


def imported(*steps, cut="", paths=()):
    imports = ScriptImports()
    for name, changes in (*steps, ("", {b"LATER": b"1"})):
        imports.add(Importing(name, tuple(changes.items()), paths))
    imports.cut = cut
    return imports


def modules(preload):
    return [step.module for step in preload.steps]


SENT = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"2", b"RANK": b"0"}), ("lib.sub", {b"A": None}))
AT_TORCH = {"A": "1", "OMP_NUM_THREADS": "2"}


def test_the_preload_setting_selects_the_modules() -> None:
    so_far = preload_of(SENT, AUTO, is_complete=False).steps
    assert so_far == (
        PreloadStep("json", {"A": "1"}, base=False),
        PreloadStep("torch", AT_TORCH),
        PreloadStep("lib.sub", AT_TORCH | {"A": None}, base=False),
    )
    complete = preload_of(SENT, AUTO, is_complete=True).steps
    assert complete[:3] == so_far
    assert PreloadStep("torch._dynamo", AT_TORCH | {"A": None, "LATER": "1"}) in complete
    assert preload_of(SENT, None, is_complete=False).steps == (PreloadStep("torch", AT_TORCH),)
    named = preload_of(SENT, "lib.sub,mine", is_complete=True)
    assert [step.module for step in named.steps if not step.base] == ["lib.sub", "lib", "mine"]
    light = preload_of(imported(("json", {})), None, is_complete=True)
    assert [name.partition(".")[0] for name in modules(light)] == ["perdure"]


def test_an_environment_mismatch_names_variables_without_values() -> None:
    preload = preload_of(SENT, AUTO, is_complete=True)
    assert disagreement(preload, SENT) == ""
    other = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"secret"}))
    assert disagreement(preload, other) == "the script had different values of OMP_NUM_THREADS when torch was imported"
    assert "torch" in disagreement(preload, imported(("json", {b"A": b"1"})))
    assert "elsewhere" in disagreement(preload, imported(("json", {b"A": b"1"}), cut="elsewhere"))
    late = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"2", b"CUDA_VISIBLE_DEVICES": b"7"}))
    assert disagreement(preload, late) == ""  # each rank may have its own device, and one may import more than another
    assert best_preload([other, SENT, SENT], AUTO, is_complete=True) == preload


@pytest.mark.parametrize(("paths", "agrees"), [((), True), (("x",), True), (("x", "y"), True), (("y",), False)])
def test_a_process_may_have_got_less_far_with_its_path(paths, agrees):
    assert (disagreement(Preload((), ("x",)), imported(paths=paths)) == "") is agrees


def test_a_variable_of_each_rank_after_torch_only_shortens_the_list():
    ranks = [imported(("torch", {}), ("early", {}), ("late", {b"CACHE": name}), ("last", {})) for name in (b"0", b"1")]
    preload = best_preload(ranks, AUTO, is_complete=True)
    assert modules(preload) == ["torch", "early"]
    assert [disagreement(preload, each) for each in ranks] == ["", ""]


async def serve_once(preload: Preload, env: dict[str, str], folder: Path, lines: list[str], source: str) -> str:
    """Return the stderr of `source` in a process forked from a server with `preload`."""
    path = folder / "forked.py"
    path.write_text(source)
    server = ForkServer(env, lines.append, preload, str(folder))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve)
        await server.ready.wait()
        process = await spawn([sys.executable, str(path)], SLOT, 2, env, fork_server=server)
        await wait_exit(process)
        await finish(process, 0.1)
        nursery.cancel_scope.cancel()
    return process.stderr.text() if process.forked else "not forked"


HARMFUL = {
    "thread": ("import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()", "a thread"),
    "socket": ("import socket\nkept = socket.socket()", "an open socket"),
    "file": ("kept = open('log', 'w')", "log open"),
    "process": ("import subprocess\nkept = subprocess.Popen(['sleep', '60'])", "process"),
    "error": ("1/0", "ZeroDivisionError"),
    "exit": ("raise SystemExit(3)", "SystemExit"),
    "death": ("import os; os._exit(3)", "died"),
}


@pytest.mark.parametrize("how", HARMFUL)
def test_a_library_that_cannot_be_forked_is_named_and_left_out(
    run: Run, env: dict[str, str], tmp_path: Path, how: str
) -> None:
    source, word = HARMFUL[how]
    (tmp_path / f"lib_{how}.py").write_text(source)
    env["PYTHONPATH"] = str(tmp_path)
    (tmp_path / "lib_good.py").touch()
    steps = (PreloadStep("json"), PreloadStep(f"lib_{how}", base=False), PreloadStep("lib_good", base=False))
    preload = Preload(steps)
    lines: list[str] = []
    program = f"import sys; sys.stderr.write(str([x in sys.modules for x in ('json', 'lib_good', 'lib_{how}')]))"

    async def main() -> None:
        assert await serve_once(preload, env, tmp_path, lines, program) == f"[True, {how != 'death'}, False]"

    run(main)
    assert len(lines) == 1
    assert word in lines[0]
    assert how == "death" or f"lib_{how}" in lines[0]


def test_forks_share_a_log_that_a_library_has_opened_for_appending(run, env, tmp_path):
    """flashinfer, which Megatron Bridge requires, does so."""
    source = "import logging\nlog = logging.getLogger('library')\nlog.addHandler(logging.FileHandler('library.log'))"
    (tmp_path / "library.py").write_text(source)
    env["PYTHONPATH"] = str(tmp_path)
    program = """
import os, sys
log = sys.modules["library"].log
if os.fork() == 0:
    log.error("first")
    os._exit(0)
os.wait()
log.error("second")
"""
    preload = Preload((PreloadStep("library", base=False),))
    lines = []
    assert run(lambda: serve_once(preload, env, tmp_path, lines, program)) == ""
    assert (tmp_path / "library.log").read_text().split() == ["first", "second"]
    assert not lines


def preloaded(run: Run, env: dict[str, str], folder: Path, sources: dict[str, str], lines: list[str]) -> list[str]:
    """Return which of the modules `sources` a rank finds preloaded, if it is started while the server imports them."""
    for name, source in sources.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / f"{name}.py").write_text(source)
    names = [name.replace("/", ".") for name in sources]
    script = folder / "train.py"
    script.write_text(f"import sys; print(*(name for name in {names} if name in sys.modules), file=sys.stderr)")
    env["PYTHONPATH"] = str(folder)
    server = ForkServer(env, lines.append, Preload(tuple(PreloadStep(name, base=False) for name in names)), str(folder))

    async def main() -> list[str]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            await trio.testing.wait_all_tasks_blocked()
            process = await spawn([sys.executable, str(script)], SLOT, 2, env, fork_server=server)
            assert process.forked
            await wait_exit(process)
            await finish(process, 0.1)
            nursery.cancel_scope.cancel()
        return process.stderr.text().split()

    return run(main)


def test_a_package_that_needs_the_scripts_patches_is_left_out_whole(
    run: Run, env: dict[str, str], tmp_path: Path
) -> None:
    sources = {"package/early": "", "other": "", "package/late": "import patched_in"}
    lines: list[str] = []
    assert preloaded(run, env, tmp_path, sources, lines) == ["other"]
    assert len(lines) == 1
    assert lines[0].endswith("No module named 'patched_in'); package is not preloaded")


def test_a_failing_optional_import_does_not_cost_its_base_package(run, env, tmp_path):
    """Scripts try `torch.utils.tensorboard`, which raises without TensorBoard."""
    sources = {"numpy/__init__": "", "numpy/optional": "import not_installed", "numpy/other": ""}
    assert "numpy.other" in preloaded(run, env, tmp_path, sources, [])


def test_rejections_are_limited(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    sources = {"heavy": "", **{f"bad{n}": "1/0" for n in range(REJECTIONS + 1)}}
    lines: list[str] = []
    assert preloaded(run, env, tmp_path, sources, lines) == ["heavy"]
    assert len(lines) == REJECTIONS + 1
    assert "later libraries are not preloaded" in lines[-1]


def test_pyarrow_is_preloaded_despite_the_thread_of_jemalloc(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    if find_spec("pyarrow") is None:
        pytest.skip("pyarrow is not installed")
    env["ARROW_DEFAULT_MEMORY_POOL"] = "jemalloc"
    program = """
import sys
was_loaded = "pyarrow" in sys.modules
import pyarrow
sizes = {pyarrow.allocate_buffer(1 << 22).size for _ in range(50)}
pyarrow.default_memory_pool().release_unused()
print(was_loaded, sizes, end="", file=sys.stderr)
"""
    preload = Preload((PreloadStep("pyarrow", base=False),))
    assert run(lambda: serve_once(preload, env, tmp_path, [], program)) == f"True {{{1 << 22}}}"


def test_a_library_keeps_its_additions_to_the_path(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "vendoring.py").write_text("import sys; sys.path.append('/vendored')")
    preload = Preload((PreloadStep("vendoring", base=False, ahead=(str(tmp_path),)),), (str(tmp_path),))
    program = f"import sys; print(sys.path[-1], sys.path.count({str(tmp_path)!r}), end='', file=sys.stderr)"
    assert run(lambda: serve_once(preload, env, tmp_path, [], program)) == "/vendored 1"


def test_import_side_effects_match_a_fresh_process(
    run: Run, env: dict[str, str], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """A module that is shadowed through the script's `sys.path` forces a start by exec."""
    (tmp_path / "lib_sets.py").write_text("import os; os.environ['SET_BY_LIB'] = os.environ['GIVEN']; print('printed')")
    env["PYTHONPATH"] = str(tmp_path)
    preload = Preload((PreloadStep("lib_sets", {"GIVEN": "g"}, base=False), PreloadStep("decimal")))
    program = "import os, sys; sys.stderr.write(str([os.environ.get('SET_BY_LIB'), os.environ.get('GIVEN')]))"
    (tmp_path / "before").mkdir()
    (tmp_path / "before" / "decimal.py").touch()
    lines: list[str] = []

    async def main() -> None:
        assert await serve_once(preload, env, tmp_path, lines, program) == "['g', None]"
        other = msgspec.structs.replace(preload, paths=("before",))
        assert await serve_once(other, env, tmp_path, lines, program) == "not forked"

    run(main)
    assert capfd.readouterr().out == ""
    assert len(lines) == 1
    assert "decimal" in lines[0]


SETTINGS = (
    """
import json, os, socket, sys
OURS = ("PERDURE_RANK_FD", "PERDURE_BEAT_FD", "PERDURE_GENERATION", "LC_CTYPE")
os.environ.update(OMP_NUM_THREADS="1", PYTORCH_JIT="0", CUBLAS_WORKSPACE_CONFIG=":16:8", TORCH_LOGS="+inductor")
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "more"))
import torch, torch.jit, torch._logging._internal as logs
os.environ["LATER"] = "1"
import mine
"""
    + END
    + """
sys.stderr.write(json.dumps({
    "threads": torch.get_num_threads(), "jit": torch.jit._state._enabled.enabled, "mine": mine.__file__,
    "logs": logs.log_state.log_qname_to_level, "path": sys.path,
    "environ": {name: value for name, value in os.environ.items() if name not in OURS},
}))
"""
)


@pytest.mark.slow
def test_a_respawned_rank_has_the_settings_of_the_first(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    """Uses torch settings that are read only at import."""
    path = tmp_path / "settings.py"
    path.write_text(SETTINGS)
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "mine.py").touch()
    env["PYTHONWARNINGS"] = "ignore"
    env["OMP_NUM_THREADS"] = "2"

    async def settings(process: RankProcess) -> dict[str, Any]:
        assert await wait_exit(process) == 0, process.stderr.text()
        await finish(process, 0.1)
        return json.loads(process.stderr.text())

    async def main() -> None:
        process = await spawn([sys.executable, str(path)], SLOT, 1, env)
        await wait_exit(process)
        results = read_imports(process.sock)
        first = await settings(process)
        preload = preload_of(results, None, is_complete=False)
        steps = tuple(step for step in preload.steps if step.module in ("torch", "numpy"))  # the rest takes long
        server = ForkServer(env, print, msgspec.structs.replace(preload, steps=steps), str(tmp_path))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            await server.ready.wait()
            process = await spawn([sys.executable, str(path)], SLOT, 2, env, fork_server=server)
            assert process.forked
            assert await settings(process) == first
            nursery.cancel_scope.cancel()
        assert first["threads"] == 1
        assert first["jit"] is False
        assert first["logs"]

    run(main)


def test_the_libraries_that_a_checkout_imports_are_recorded_but_not_its_inner_modules(tmp_path):
    (tmp_path / "megatron").mkdir()
    (tmp_path / "megatron" / "outer.py").write_text("from . import inner")
    (tmp_path / "megatron" / "inner.py").write_text("import colorsys")
    imports, _ = noted(tmp_path, "import megatron.outer")
    assert [name for name in imports.modules if "megatron" in name] == ["megatron", "megatron.outer"]
    assert "colorsys" in imports.modules


def test_a_checkout_of_megatron_is_preloaded_from_the_scripts_path_and_again_after_an_edit(run, env, tmp_path):
    for checkout in ("other", "used"):
        (tmp_path / checkout / "megatron").mkdir(parents=True)
        (tmp_path / checkout / "megatron" / "tool.py").write_text(f"VERSION = {checkout!r}")
    source = "import sys\nsys.path.insert(0, 'other')\nimport colorsys\nsys.path[0] = 'used'\nimport megatron.tool"
    imports, _ = noted(tmp_path, source)
    script = tmp_path / "train.py"
    script.write_text("import sys; sys.stderr.write(sys.modules['megatron.tool'].VERSION)")
    server = ForkServer(env, print, preload_of(imports, AUTO, is_complete=False), str(tmp_path))

    async def preloaded_version():
        process = await spawn([sys.executable, str(script)], SLOT, 2, env, fork_server=server)
        await wait_exit(process)
        await finish(process, 0.1)
        return process.stderr.text()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            await server.ready.wait()
            first_pid = server.pid
            assert await preloaded_version() == "used"
            assert server.pid == first_pid
            (tmp_path / "used" / "megatron" / "tool.py").write_text("VERSION = 'edited'")
            assert await preloaded_version() == "edited"
            nursery.cancel_scope.cancel()

    run(main)


APPENDS = "import os\nos.environ['KERNELS'] = os.environ.get('KERNELS', '') + ':/kernels'"
SETS_DEFAULT = "import os\nos.environ.setdefault('KERNELS', '/kernels')"


@pytest.mark.parametrize(
    ("source", "kernels", "preload", "is_preloaded"),
    [
        ("import library", SETS_DEFAULT, "kernels", True),
        ("import library", APPENDS, "kernels", True),
        ("import kernels.fused", SETS_DEFAULT, "kernels.fused", True),
        ("import own", SETS_DEFAULT, "own", True),
        ("os.environ['KERNELS'] = '/mine'; import kernels", SETS_DEFAULT, "kernels", True),
        ("os.environ['KERNELS'] = '/mine'; import kernels", APPENDS, "kernels", False),
    ],
    ids=["indirect", "appended", "by its package", "own module", "kept", "overridden"],
)
def test_a_named_module_leaves_the_same_variables_in_a_fork(run, env, tmp_path, source, kernels, preload, is_preloaded):
    site = tmp_path / "site-packages"
    (site / "kernels").mkdir(parents=True)
    (site / "kernels" / "__init__.py").write_text(kernels)
    (site / "kernels" / "fused.py").touch()
    (site / "library.py").write_text("import kernels")
    (tmp_path / "own.py").write_text(kernels)
    script = tmp_path / "train.py"
    results = "[is_loaded, os.environ.get('KERNELS'), os.environ.get('PERDURE_NAMED_MODULES')]"
    head = f"import os, sys\nis_loaded = {preload!r} in sys.modules"
    script.write_text(f"{head}\n{source}\n{END}sys.stderr.write(json.dumps({results}))")
    env = env | {"PYTHONPATH": str(site)}

    async def start(server):
        command = [sys.executable, str(script)]
        process = await spawn(command, SLOT, 1, env, fork_server=server, settings=Settings(preload=preload))
        await wait_exit(process)
        imports = read_imports(process.sock)
        await finish(process, 0.1)
        return imports, json.loads(process.stderr.text())

    async def main():
        imports, (_, expected, inherited) = await start(None)
        assert expected is not None
        assert inherited is None
        steps = tuple(step for step in preload_of(imports, preload, is_complete=True).steps if not step.base)
        server = ForkServer(env, print, Preload(steps, imports.paths), str(tmp_path))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            await server.ready.wait()
            _, found = await start(server)
            nursery.cancel_scope.cancel()
        assert found == [is_preloaded, expected, None]

    run(main)

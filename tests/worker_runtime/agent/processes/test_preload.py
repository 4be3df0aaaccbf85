"""A forked rank's libraries were imported with the first process's environment. Otherwise it is started by exec."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT, FromRank, Imported, Importing, Step
from perdure.protocol.messages.codec import decode_from_rank
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes import forks as forks_module
from perdure.worker_runtime.agent.processes import rank_process
from perdure.worker_runtime.agent.processes.fork_child import BACKUP_S
from perdure.worker_runtime.agent.processes.fork_server import REJECTIONS, ForkServer
from perdure.worker_runtime.agent.processes.forks import Forks
from perdure.worker_runtime.agent.processes.preload import (
    AUTO,
    Preload,
    PreloadStep,
    best_preload,
    disagreement,
    preload_of,
)
from perdure.worker_runtime.agent.processes.rank_process import RankProcess, finish, spawn, wait_exit

Run = Callable[[Callable[[], Any]], Any]
SLOT = Slot("n0/0")

NOTES = """
import json, os, sys
from perdure.worker_runtime.rank.imports import take_recorded_imports
notes = take_recorded_imports()
"""


def noted(folder: Path, source: str, **environ: str) -> tuple[Imported, dict[str, Any]]:
    """Run `source` in `folder` in a fresh interpreter. Return its recorded imports and the value that it reports."""
    (folder / "program.py").write_text(f"told = {{}}\n{source}\n{NOTES}" + AND_TELL)
    given = rank_process.with_sitecustomize({**os.environ, "PERDURE_RANK_FD": "0", **environ})
    command = [sys.executable, str(folder / "program.py")]
    done = subprocess.run(command, cwd=folder, env=given, capture_output=True, text=True, timeout=300, check=True)
    path, _, told = done.stdout.strip().splitlines()[-1].partition(" ")
    return msgspec.msgpack.decode(bytes.fromhex(path), type=Imported), json.loads(told)


AND_TELL = """
import msgspec
print(msgspec.msgpack.encode(notes).hex(), json.dumps(told))
"""


def names(imported: Imported) -> list[str]:
    return [step.module for step in imported.steps]


def test_imports_are_recorded_in_order_with_environment_changes(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import os\nos.environ['INSIDE'] = 'b'\nimport decimal\n")
    source = """
import os, sys
sys.path.insert(0, "added")
os.environ["FIRST"] = "a"; os.environ.pop("GOES")
import json
from importlib.util import find_spec
os.environ["NOT_YET"] = "1"
find_spec("fractions")
import mine
try: import nowhere.at_all
except ImportError: pass
os.environ["THEN"] = "c"
import fractions
os.environ["LAST"] = "d"
"""
    imported, _ = noted(tmp_path, source, GOES="1")
    assert [name for name in names(imported) if name in ("json", "decimal", "fractions")] == [
        "json",
        "decimal",
        "fractions",
    ]
    assert not {"mine", "nowhere", "json.decoder", "_decimal"} & {*names(imported)}
    at = {step.module: dict(step.changes) for step in imported.steps}
    assert at["json"] == {b"FIRST": b"a", b"GOES": None}
    assert at["decimal"] == {b"NOT_YET": b"1", b"INSIDE": b"b"}
    assert at["fractions"] == {b"THEN": b"c"}
    after = imported.steps[names(imported).index("fractions") + 1 :]
    assert (b"LAST", b"d") in [*imported.changes, *(each for step in after for each in step.changes)]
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
    assert "json" in names(imported)
    assert "fractions" not in names(imported)
    assert word in imported.cut


def test_an_unmodified_script_reports_each_import_immediately(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import os\nos.environ['INSIDE'] = 'b'\nimport decimal\n")
    source = """
import os, sys
sys.path.insert(0, "added")
import json, mine
try: import nowhere.at_all
except ImportError: pass
os.environ["THEN"] = "\\udcff"
import fractions
os.chdir("/")
import colorsys, wave
"""
    (tmp_path / "program.py").write_text(source)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        given = {**os.environ, "PERDURE_RANK_FD": str(theirs.fileno()), "PERDURE_ROUND": "0"}
        command = [sys.executable, str(tmp_path / "program.py")]
        environ = rank_process.with_sitecustomize(given)
        subprocess.run(command, cwd=tmp_path, env=environ, pass_fds=[theirs.fileno()], timeout=300, check=True)
        theirs.close()
        told: list[object] = []
        while packet := ours.recv(RANK_MESSAGE_LIMIT):
            told.append(decode_from_rank(packet))
    paths = ("added", str(tmp_path))
    known = [each for each in told if isinstance(each, Importing) and each.module not in ("os", "sys")]
    assert known == [
        Importing("json", (), paths),
        Importing("decimal", ((b"INSIDE", b"b"),), paths),
        Importing("fractions", ((b"THEN", b"\xff"),), paths),
        Importing("colorsys", (), paths, "the script changed its working directory before an import"),
    ]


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
told.update(path=[p for p in sys.path if "startup" in p], environ=os.environ.get("PYTHONPATH"))
told.update(mine=getattr(sys, "mine", None), more=[n for n in os.environ if n.startswith("PERDURE_PY")])
"""
    given = {} if ours is None else {"PYTHONPATH": ours}
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", environ)
        _, told = noted(tmp_path, source, **given)
    mine = str(tmp_path / "site" / "sitecustomize.py") if path == "one:two" else told["mine"]
    assert told == {"path": [], "environ": ours, "mine": mine, "more": []}


def imported(*steps: tuple[str, dict[bytes, bytes | None]], cut: str = "", paths: tuple[str, ...] = ()) -> Imported:
    return Imported(
        tuple(Step(name, tuple(changes.items())) for name, changes in steps), ((b"LATER", b"1"),), paths, cut
    )


TOLD = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"2", b"RANK": b"0"}), ("lib.sub", {b"A": None}))


def test_the_preload_setting_selects_the_modules() -> None:
    auto = preload_of(TOLD, AUTO)
    assert [step.module for step in auto.steps[:3]] == ["json", "torch", "lib.sub"]
    assert [step.environ for step in auto.steps[:3]] == [{"A": "1"}, {"OMP_NUM_THREADS": "2"}, {"A": None}]
    assert auto.rest == ("json", "lib.sub")
    after = auto.steps[3:]
    assert "torch._dynamo" in [step.module for step in after]
    assert after[0].environ == {"LATER": "1"}
    for less in (preload_of(TOLD, None), auto.without_rest()):
        assert less.rest == ()
        assert less.steps[0] == PreloadStep("torch", {"A": "1", "OMP_NUM_THREADS": "2"})
        assert less.steps[1].environ == {"A": None, "LATER": "1"}
    named = preload_of(TOLD, "lib.sub,mine")
    assert named.rest == ("lib.sub", "mine")
    assert named.steps[1] == PreloadStep("lib.sub", {"A": None}, base=False)
    assert named.steps[-1].module == "mine"
    light = preload_of(imported(("json", {})), None)
    assert [step.module.partition(".")[0] for step in light.steps] == ["perdure"]


def test_an_environment_mismatch_names_variables_without_values() -> None:
    preload = preload_of(TOLD, AUTO)
    assert disagreement(preload, TOLD) == ""
    other = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"secret"}))
    assert disagreement(preload, other) == "the script had different values of OMP_NUM_THREADS when torch was imported"
    assert "slot's first process" in disagreement(preload, None)
    assert "torch" in disagreement(preload, imported(("json", {b"A": b"1"})))
    assert "elsewhere" in disagreement(preload, imported(("json", {b"A": b"1"}), cut="elsewhere"))
    late = imported(("json", {b"A": b"1"}), ("torch", {b"OMP_NUM_THREADS": b"2", b"CUDA_VISIBLE_DEVICES": b"7"}))
    assert disagreement(preload, late) == ""  # each rank may have its own device, and one may import more than another
    assert "sys.path" in disagreement(
        preload, imported(*[("torch", {b"A": b"1", b"OMP_NUM_THREADS": b"2"})], paths=("x",))
    )
    chosen = best_preload([other, TOLD, TOLD], AUTO)
    assert chosen == preload
    assert best_preload([], AUTO) is None


def test_a_differing_slot_uses_exec_until_the_server_matches_no_slot(
    run: Run, env: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.py").touch()
    monkeypatch.chdir(tmp_path)
    lines: list[str] = []
    one, two = imported(("json", {b"SEED": b"1"})), imported(("json", {b"SEED": b"2"}))

    async def main() -> None:
        forks = Forks(env, [sys.executable, "a.py"], lines.append)
        forks.on_imports_reported(Slot("n0/0"), one)
        forks.on_imports_reported(Slot("n0/1"), two)
        async with trio.open_nursery() as nursery:
            forks.start(nursery, AUTO)
            first = forks.server_for(Slot("n0/0"))
            assert first is not None
            for _ in range(2):
                assert forks.server_for(Slot("n0/1")) is None
            forks.on_imports_reported(Slot("n0/0"), two)  # it was started by exec, and the script has changed
            second = forks.server_for(Slot("n0/0"))
            assert second not in (None, first)
            assert forks.server_for(Slot("n0/1")) is second
            await second.ready.wait()
            nursery.cancel_scope.cancel()

    run(main)
    assert len(lines) == 1
    assert "n0/1 starts without the fork server" in lines[0]
    assert "SEED" in lines[0]


def test_a_restarted_script_with_the_same_imports_keeps_the_server(
    run: Run, env: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(forks_module, "SETTLED_S", 0.0)

    async def main() -> None:
        forks = Forks(env, [sys.executable, "a.py"], print)
        servers: list[ForkServer | None] = []
        async with trio.open_nursery() as nursery:
            forks.start(nursery, AUTO)
            for generation in (1, 2):
                for module in ("json", "decimal"):
                    forks.importing(SLOT, generation, Importing(module))
                await trio.testing.wait_all_tasks_blocked()
                servers.append(forks.server_for(SLOT))
            nursery.cancel_scope.cancel()
        assert servers[0] is servers[1] is not None

    run(main)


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
    "socket": ("import socket\nkept = socket.socket()", "socket:"),
    "file": ("kept = open('log', 'a')", "log"),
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


COUNTED = """
import time
with open("imports", "a") as file: file.write(__name__ + " ")
until = time.process_time() + {cpu_s}
while time.process_time() < until: pass
"""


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
            assert Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text() == ""  # no backup is left
            nursery.cancel_scope.cancel()
        return process.stderr.text().split()

    return run(main)


def test_a_rejected_library_does_not_repeat_earlier_imports(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    sources = {
        "heavy": COUNTED.format(cpu_s=BACKUP_S),
        **{f"lib_{how}": HARMFUL[how][0] for how in ("file", "process")},
    }
    sources["last"] = COUNTED.format(cpu_s=0)
    assert preloaded(run, env, tmp_path, sources, []) == ["heavy", "last"]
    assert (tmp_path / "imports").read_text() == "heavy last "


def test_a_package_that_needs_the_scripts_patches_is_left_out_whole(
    run: Run, env: dict[str, str], tmp_path: Path
) -> None:
    """`package.early` precedes the backup that is taken for `other`, so the server has to start again."""
    sources = {"package/early": COUNTED.format(cpu_s=BACKUP_S), "other": "", "package/late": "import patched_in"}
    lines: list[str] = []
    assert preloaded(run, env, tmp_path, sources, lines) == ["other"]
    assert len(lines) == 1
    assert lines[0].endswith("No module named 'patched_in'); package is not preloaded")


def test_rejections_are_limited(run: Run, env: dict[str, str], tmp_path: Path) -> None:
    sources = {"heavy": COUNTED.format(cpu_s=BACKUP_S), **{f"bad{n}": "1/0" for n in range(REJECTIONS + 1)}}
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
    preload = Preload((PreloadStep("vendoring", base=False),), (str(tmp_path),))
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
    + NOTES
    + """
import msgspec
if notes is not None:
    socket.socket(fileno=int(os.environ["PERDURE_RANK_FD"])).send(msgspec.msgpack.encode(notes))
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
        await trio.lowlevel.wait_readable(process.sock)
        told = msgspec.msgpack.decode(process.sock.recv(1 << 17), type=FromRank)
        first = await settings(process)
        assert isinstance(told, Imported)
        preload = preload_of(told, None)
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

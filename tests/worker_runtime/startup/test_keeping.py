"""A new interpreter runs the files that an earlier one has kept. The test stands in for the agent."""

import os
import py_compile
import subprocess
import sys
import textwrap
import time
from contextlib import closing

import pytest

from perdure.protocol.host.syscalls import memfd_create
from perdure.protocol.patching.startup import WRAPPED_STARTUP, with_sitecustomize
from perdure.worker_runtime.agent.kept_code.sources import list_existing
from perdure.worker_runtime.startup import kept_files
from perdure.worker_runtime.startup.kept_files import KEPT_CODE, SCRIPT, STARTED_NS, KeptFile, KeptFiles, digest_of

SHOW = "import losses\nprint(losses.WEIGHT)"


class Node:
    def __init__(self, folder):
        self.folder = folder
        token = os.urandom(16).hex()
        self._descriptor = memfd_create(token)
        self.kept = KeptFiles(f"/proc/{os.getpid()}/fd/{self._descriptor}", token)
        self.began_ns = None

    def close(self):
        os.close(self._descriptor)

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
        return path

    def run(self, *words, code=0, reads_sources=True, env=None):
        """Run a rank, and return its output. The first one begins the job."""
        if self.began_ns is None:
            self.began_ns = time.time_ns()
            self.kept.note_existing(list_existing([str(self.folder)], self.began_ns))
        variables = {
            KEPT_CODE: f"{self.kept.address} {self.kept.token} {self.began_ns} {reads_sources:d} 0",
            STARTED_NS: str(time.time_ns()),
            SCRIPT: str(self.folder / "train.py"),
            **(env or {}),
        }
        command = [sys.executable, *(words or ["train.py"])]
        environ = with_sitecustomize(variables, WRAPPED_STARTUP)
        done = subprocess.run(command, cwd=self.folder, env=environ, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done.stderr
        self.kept.refresh()
        return (done.stdout + done.stderr).strip()


@pytest.fixture
def node(tmp_path):
    with closing(Node(tmp_path)) as node:
        yield node


def edit(node):
    node.write("losses.py", "WEIGHT = 2")
    node.write("train.py", "print('edited')")


def edit_and_compile(node):
    edit(node)
    py_compile.compile(node.folder / "losses.py")


def edit_with_the_same_time(node):
    path = node.folder / "losses.py"
    before = path.stat()
    path.write_text("WEIGHT = 2")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    py_compile.compile(path)


def undo_an_edit_that_has_left_bytecode(node):
    edit_with_the_same_time(node)
    path = node.folder / "losses.py"
    before = path.stat()
    written_ns = time.time_ns()
    while path.stat().st_ctime_ns <= written_ns:
        path.write_text("WEIGHT = 1")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def delete(node):
    for path in node.folder.glob("*.py"):
        path.unlink()


def turn_into_a_package(node):
    node.write("losses/__init__.py", "WEIGHT = 2")


@pytest.mark.parametrize("words", [("train.py",), ("-m", "train")])
@pytest.mark.parametrize(
    "change",
    [edit, edit_and_compile, edit_with_the_same_time, undo_an_edit_that_has_left_bytecode, delete, turn_into_a_package],
)
def test_the_script_and_its_module_run_as_before(node, change, words):
    node.write("losses.py", "WEIGHT = 1")
    facts = "__file__, __name__, __spec__ and __spec__.name, sys.path, sys.argv, losses.__file__, sorted(globals())"
    node.write("train.py", f"{SHOW}\nimport sys\nprint({facts})")
    before = node.run(*words)
    change(node)
    assert node.run(*words) == before


def test_the_users_bytecode_stays_that_of_the_present_file(node):
    node.write("losses.py", "WEIGHT = 1")
    node.write("train.py", SHOW)
    node.run()
    node.write("losses.py", "WEIGHT = 22")
    assert node.run() == "1"
    assert node.run(env={KEPT_CODE: ""}) == "22"


@pytest.mark.parametrize("has_init", [True, False])
def test_a_moved_package_is_still_found(node, has_init):
    node.write("project/models/losses.py", "from .. import base\nWEIGHT = base.WEIGHT")
    node.write("project/base.py", "WEIGHT = 1")
    if has_init:
        node.write("project/__init__.py", "")
    node.write("train.py", "from project.models import losses\nprint(losses.WEIGHT)")
    node.run()
    (node.folder / "project").rename(node.folder / "other")
    assert node.run() == "1"


@pytest.mark.parametrize("name", ["losses.py", "losses/__init__.py"])
def test_a_moved_module_of_an_editable_install_is_still_found(node, name):
    editable = pytest.importorskip("setuptools.command.editable_wheel")
    finder = editable._finder_template("project", {"losses": str(node.folder / "checkout/losses")}, {})
    node.write("__editable___project_finder.py", finder)
    node.write(f"checkout/{name}", "WEIGHT = 1")
    node.write("train.py", f"__import__('__editable___project_finder').install()\n{SHOW}")
    node.run()
    (node.folder / "checkout").rename(node.folder / "other")
    assert node.run() == "1"


def test_a_script_does_not_hide_the_package_with_its_name(node):
    node.write("train/__init__.py", "WEIGHT = 1")
    node.write("train.py", "import train\nprint(train.WEIGHT)")
    assert [node.run(), node.run()] == ["1", "1"]


def test_a_link_to_another_release_changes_nothing(node):
    for release in "12":
        node.write(f"{release}/losses.py", f"WEIGHT = {release}")
        node.write(f"{release}/train.py", SHOW)
    link = node.folder / "current"
    link.symlink_to("1")
    node.run("current/train.py")
    link.unlink()
    link.symlink_to("2")
    assert node.run("current/train.py") == "1"


@pytest.mark.parametrize(
    "load",
    [
        "import runpy; print(runpy.run_path('losses.py')['WEIGHT'])",
        "import importlib.util as u; s = u.spec_from_file_location('x', 'losses.py'); m = u.module_from_spec(s);"
        "s.loader.exec_module(m); print(m.WEIGHT)",
    ],
)
def test_a_file_that_is_loaded_by_its_path_is_kept(node, load):
    node.write("losses.py", "WEIGHT = 1")
    node.write("train.py", load)
    node.run()
    node.write("losses.py", "WEIGHT = 22")
    assert node.run() == "1"


def test_a_late_module_is_kept_from_its_first_import_also_after_an_edit(node):
    path = node.write("late/losses.py", "WEIGHT = 1")
    node.write("train.py", "import sys\nif sys.argv[1:]:\n from late import losses\n print(losses.WEIGHT)")
    node.run()
    for weight in (22, 333):
        path.unlink()
        path.write_text(f"WEIGHT = {weight}")
        assert node.run("train.py", "late") == "22"


@pytest.mark.parametrize("is_left_over", [False, True])
def test_a_generated_module_is_not_kept(node, is_left_over):
    if is_left_over:
        node.write("losses.py", "WEIGHT = 0")
    node.write("train.py", f"import sys\nopen('losses.py', 'w').write('WEIGHT = ' + sys.argv[1])\n{SHOW}")
    assert [node.run("train.py", weight) for weight in ("1", "22", "333")] == ["1", "22", "333"]


@pytest.mark.parametrize("is_left_over", [False, True])
@pytest.mark.parametrize("write", ["echo print\\({0}\\) > stage.py", "cp -p variant_{0}.py stage.py"])
def test_a_script_that_another_program_writes_is_not_kept(node, write, is_left_over):
    for name, number in [("variant_1", 1), ("variant_2", 2), *[("stage", 0)] * is_left_over]:
        node.write(f"{name}.py", f"print({number})")
    commands = [write.format(number) for number in (1, 2)]
    node.write("train.py", f"import os, runpy\nfor each in {commands}:\n os.system(each)\n runpy.run_path('stage.py')")
    assert node.run().split() == node.run().split() == ["1", "2"]


def test_a_script_that_a_wrapper_writes_is_not_kept(node):
    node.write("train.py", "")
    node.run()
    for stage in "12":
        node.write("stage.py", f"print({stage})")
        assert node.run("stage.py") == stage


def test_a_process_that_rewrites_a_module_imports_what_it_has_written(node):
    node.write("losses.py", "WEIGHT = 1")
    again = "import sys\nopen('losses.py', 'w').write('WEIGHT = 22')\ndel sys.modules['losses']"
    node.write("train.py", f"{SHOW}\n{again}\n{SHOW}")
    assert node.run().split() == node.run().split() == ["1", "22"]
    assert node.kept.generated == {str(node.folder / "losses.py")}


def test_libraries_are_not_kept(node):
    node.write("store/linked/__init__.py", "")
    node.write("env/site-packages/plain.py", "")
    (node.folder / "env/site-packages/linked").symlink_to(node.folder / "store/linked")
    node.write("target/installed/parts/one.py", "")
    node.write("target/installed-1.dist-info/RECORD", "installed/parts/one.py,,")
    node.write("target/own.py", "")
    node.write("train.py", "import json, plain, linked, installed.parts.one, own")
    node.run(env={"PYTHONPATH": f"{node.folder}/env/site-packages:{node.folder}/target"})
    assert sorted(map(os.path.basename, node.kept.files)) == ["own.py", "train.py"]


def test_an_explicit_reload_reads_the_present_file(node):
    node.write("losses.py", "WEIGHT = 1")
    node.write("train.py", f"{SHOW}\nimport importlib\nprint(importlib.reload(losses).WEIGHT)")
    node.run()
    node.write("losses.py", "WEIGHT = 22")
    assert node.run().split() == ["1", "22"]


@pytest.mark.parametrize("change", [edit, delete])
def test_tracebacks_and_inspect_show_the_source_that_runs(node, change):
    node.write("losses.py", "def loss():\n    return 1 / 0  # the first version")
    node.write("train.py", "import inspect, losses\nprint(inspect.getsource(losses.loss))\nlosses.loss()  # the call")
    node.run(code=1)
    change(node)
    output = node.run(code=1)
    assert output.count("the first version") == 2
    assert "the call" in output


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_run_the_kept_script_and_keep_their_own_imports(node, method):
    node.write("losses.py", "WEIGHT = 1")
    script = f"""
        import multiprocessing
        def work():
            import losses
            print(losses.WEIGHT)
        if __name__ == "__main__":
            worker = multiprocessing.get_context("{method}").Process(target=work)
            worker.start()
            worker.join()
        """
    node.write("train.py", script)
    assert node.run() == "1"
    edit(node)
    assert node.run() == "1"


def test_most_nodes_leave_the_reading_of_modules_to_their_agent(node):
    path = node.write("losses.py", "WEIGHT = 1")
    node.write("train.py", SHOW)
    assert node.run(reads_sources=False) == "1"
    assert list(node.kept.imported) == [str(path)]
    assert str(path) not in node.kept.files


def test_a_file_that_matches_its_digest_is_kept_from_then_on(node):
    path = node.write("losses.py", "WEIGHT = 1")
    node.write("train.py", SHOW)
    node.kept.keep(KeptFile(str(path), digest_of(b"WEIGHT = 1")))
    node.run()
    edit(node)
    assert node.run() == "1"


def test_beyond_the_limit_only_digests_are_kept(node, monkeypatch):
    monkeypatch.setattr(kept_files, "LIMIT_BYTES", 15)
    kept = [node.kept.keep(KeptFile(path, 7, b"ten bytes.")) for path in ("/a.py", "/b.py")]
    assert [(file.source, file.digest) for file in kept] == [(b"ten bytes.", 7), (None, 7)]


def test_a_write_that_was_cut_short_hides_no_later_record(node):
    node.kept.keep(KeptFile("/a.py", 1, b"a" * 1000))
    os.truncate(node.kept.address, 500)
    reader = KeptFiles(node.kept.address, node.kept.token)
    reader.keep(KeptFile("/b.py", 2, b"b"))
    assert list(reader.files) == ["/b.py"]


def test_a_process_that_cannot_reach_the_copy_runs_the_present_files(node):
    node.write("train.py", "print(1)")
    other = node.write("other", "untouched")
    assert node.run(env={KEPT_CODE: f"{other} {node.kept.token} 0 1 0"}) == "1"
    assert other.read_text() == "untouched"

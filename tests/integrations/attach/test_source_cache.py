"""A restarted process parses only the source files that have changed."""

import ast
import os
import sys
import threading

import pytest

from perdure.integrations.attach.early_imports import EarlyImports
from perdure.integrations.attach.first_training import call_with
from perdure.integrations.attach.launchers import may_exec
from perdure.integrations.attach.program import Program
from perdure.protocol.host import source_cache
from perdure.worker_runtime.training.loop.unset_variables import UnsetVariables

TOOLS = "import os\nos.environ['SET_EARLY'] = '1'\ndef again(): os.execv('python', [])\ndef other(): pass\nother()"


@pytest.fixture
def parses(tmp_path, monkeypatch):
    """Set up a rank with a small project, and return the list of the sources that it parses."""
    (tmp_path / "own_tools.py").write_text(TOOLS)
    (tmp_path / "train.py").write_text("import own_tools")
    for name in ("path", "argv", "orig_argv"):
        monkeypatch.setattr(sys, name, list(getattr(sys, name)))
    monkeypatch.setattr(source_cache, "STORAGE_S", 300)
    monkeypatch.setattr(source_cache, "_is_frozen", threading.Event())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("PERDURE_SLOT", "n0/0")
    monkeypatch.setenv("SET_EARLY", "0")
    sys.path.insert(0, str(tmp_path))
    sources = []
    real_parse = ast.parse

    def parse(source, *args, **kwargs):
        sources.append(source)
        return real_parse(source, *args, **kwargs)

    monkeypatch.setattr(ast, "parse", parse)
    return sources


def start(parses):
    """Analyze the project as a new process does, and return whether it is a launcher."""
    parses.clear()
    program = Program(["train.py"])
    EarlyImports(program).run(())
    assert os.environ.pop("SET_EARLY") == "1"
    return may_exec(program, "huggingface")


def test_only_an_edited_file_is_parsed_again_even_with_the_same_size_and_time(parses, tmp_path):
    assert not start(parses)
    assert not start(parses)
    assert parses == []
    tools = tmp_path / "own_tools.py"
    before = tools.stat()
    tools.write_text(TOOLS.removesuffix("other()") + "again()")
    os.utime(tools, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert start(parses)
    assert set(parses) == {tools.read_bytes()}


def test_the_callers_of_a_training_are_parsed_once(parses, tmp_path):
    script = tmp_path / "calls.py"
    script.write_text("for _ in [1]: call = call_with('out')\nUnsetVariables(keywords=['ema'])")
    code = compile(script.read_text(), script, "exec")
    for expected in (2, 0):
        parses.clear()
        names = {"__name__": "__main__", "call_with": call_with, "UnsetVariables": UnsetVariables}
        exec(code, names)
        assert names["call"].loops == 1
        assert len(parses) == expected


DAMAGES = {
    "missing": lambda path: path.unlink(),
    "truncated": lambda path: os.truncate(path, 40),
    "changed": lambda path: path.write_bytes(path.read_bytes().replace(b"'1'", b"'2'")),
    "open to others": lambda path: path.chmod(0o666),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_an_unusable_cache_is_replaced(parses, tmp_path, damage):
    start(parses)
    DAMAGES[damage](tmp_path / source_cache.DIRECTORY / "statements")
    start(parses)
    assert len(parses) == 2
    start(parses)
    assert parses == []


def test_a_cache_that_cannot_be_written_is_harmless(parses, tmp_path):
    (tmp_path / source_cache.DIRECTORY).touch()
    assert not start(parses)


def test_a_frozen_run_directory_does_not_hold_up_the_start(parses, tmp_path, monkeypatch):
    monkeypatch.setattr(source_cache, "STORAGE_S", 0.01)
    path = tmp_path / source_cache.DIRECTORY / "statements"
    path.parent.mkdir()
    os.mkfifo(path)  # opening it blocks
    assert not start(parses)
    path.write_bytes(b"")


def test_a_full_cache_drops_the_old_versions_of_a_file(parses, tmp_path, monkeypatch):
    monkeypatch.setattr(source_cache, "LIMIT_BYTES", 300)
    for version in range(12):
        (tmp_path / "train.py").write_text(f"import own_tools  # {version}")
        start(parses)
    assert TOOLS.encode() not in parses
    assert max(path.stat().st_size for path in (tmp_path / source_cache.DIRECTORY).iterdir()) < 400

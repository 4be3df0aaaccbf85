"""A rank's checks before a planned restart."""

import sys
import tempfile
import types

from perdure.worker_runtime.rank.commands.restart_checks import uncompilable, unwritable


def test_a_directory_must_be_writable_and_have_room(tmp_path):
    assert (unwritable(str(tmp_path), 1), list(tmp_path.iterdir())) == ("", [])
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        assert "free" in unwritable(memory, 1 << 62)
    (tmp_path / "file").touch()
    assert "Not a directory" in unwritable(str(tmp_path / "file" / "saves"), 0)


def test_a_changed_module_must_compile_but_may_be_removed(tmp_path, monkeypatch):
    module, path = types.ModuleType("layers"), tmp_path / "layers.py"
    module.__file__ = str(path)
    monkeypatch.setitem(sys.modules, "layers", module)
    path.write_text("width = 1\ndef forward(:\n")
    changed_at = path.stat().st_ctime
    assert "layers.py, line 2: SyntaxError" in uncompilable(changed_at)
    path.unlink()
    assert uncompilable(changed_at) == ""


def test_a_removed_module_must_not_be_imported_any_more(tmp_path, monkeypatch):
    for name in ("recipe", "recipe_hooks"):
        monkeypatch.setitem(sys.modules, name, types.ModuleType(name))
        sys.modules[name].__file__ = str(tmp_path / f"{name}.py")
    (tmp_path / "recipe.py").write_text("import os\nfrom recipe_hooks import log\n")
    assert uncompilable(float("inf")).endswith("recipe.py, line 2: the module recipe_hooks no longer exists")
    (tmp_path / "recipe_hooks").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    assert uncompilable(float("inf")) == "", "the module has become a package"

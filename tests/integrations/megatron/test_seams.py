"""Replacing functions of Megatron, and the error for a version that lacks one."""

import ast
import os
import sys
from importlib import import_module
from pathlib import Path

import pytest

from perdure.integrations.megatron import seams
from perdure.integrations.megatron.megatron_lm import LM_SEAMS


@pytest.fixture
def package(tmp_path, monkeypatch):
    (tmp_path / "trainer_of_test.py").write_text("def step(state): return state\nclass Handler:\n    release = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    yield "trainer_of_test"
    sys.modules.pop("trainer_of_test", None)


def test_every_missing_seam_is_named(package):
    wanted = {
        package: ("step(state)", "step(iteration)", "Handler.release", "Handler.enter"),
        "gone_of_test": ("save",),
    }
    with pytest.raises(seams.UnsupportedVersion) as raised:
        seams.check("Megatron Bridge", "0.3.1", wanted)
    assert f"lacks {package}.step(iteration); {package}.Handler.enter; gone_of_test.save. Use" in str(raised.value)


def test_a_module_is_patched_whether_it_is_imported_before_or_after(package):
    def patch():
        seams.replace(sys.modules[package], "step", lambda original, state: original(state) + 1)

    seams.when_imported(package, patch)
    assert package not in sys.modules
    assert import_module(package).step(1) == 2
    seams.when_imported(package, patch)
    assert import_module(package).step(1) == 3


def definitions(node):
    """Return what a module or class defines or imports, by name."""
    found = {}
    for each in ast.walk(node):
        if isinstance(each, ast.FunctionDef | ast.ClassDef):
            found.setdefault(each.name, each)
        elif isinstance(each, ast.alias):
            found.setdefault(each.asname or each.name, each)
        elif isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
            found.setdefault(each.id, each)
    return found


def has_seam(roots, module, seam):
    files = (root / f"{module.replace('.', '/')}.py" for root in roots)
    node = ast.parse(next(file for file in files if file.exists()).read_text())
    name, parameters = seams.parts_of(seam)
    if name.endswith(".cache_clear"):
        return "lru_cache" in ast.unparse(definitions(node)[name.partition(".")[0]].decorator_list[0])
    for part in name.split("."):
        if (node := definitions(node).get(part)) is None:
            return False
    return isinstance(node, ast.alias) or set(parameters) <= {a.arg for a in ast.walk(node) if isinstance(a, ast.arg)}


@pytest.mark.skipif(
    not os.environ.get("MEGATRON_SOURCES"), reason="set MEGATRON_SOURCES=Megatron-Bridge/src:Megatron-LM"
)
def test_the_seams_exist_in_these_checkouts():
    from perdure.integrations.megatron.bridge import BRIDGE_SEAMS

    roots = [Path(each) for each in os.environ["MEGATRON_SOURCES"].split(":")]
    wanted = [(module, seam) for module, names in {**BRIDGE_SEAMS, **LM_SEAMS}.items() for seam in names]
    assert [each for each in wanted if not has_seam(roots, *each)] == []

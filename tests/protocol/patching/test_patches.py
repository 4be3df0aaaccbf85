"""Applying and undoing patches."""

import sys
from importlib import import_module

import pytest

from perdure.protocol.patching.internals import UnsupportedVersion
from perdure.protocol.patching.patches import Patches, ignored


def plus_one(original, state):
    return original(state) + 1


def test_a_module_is_patched_whether_it_is_imported_before_or_after(framework):
    finders = list(sys.meta_path)
    with Patches() as outer, Patches() as inner:
        for patches in (outer, outer, inner):
            patches.when_imported(framework, lambda module: inner.wrap(module, "step", plus_one))
        assert framework not in sys.modules
        assert import_module(framework).step(0) == 3
        inner.when_imported(framework, lambda module: inner.wrap(module, "step", plus_one))
        assert import_module(framework).step(0) == 4
    assert (import_module(framework).step(0), sys.meta_path) == (0, finders)


def test_a_refused_module_is_refused_at_every_import(framework):
    with Patches() as patches:
        patches.when_imported(framework, lambda module: patches.replace(module, "_gone", ignored))
        for _ in range(2):
            with pytest.raises(UnsupportedVersion, match="_gone"):
                import_module(framework)


def test_an_inherited_method_is_inherited_again(framework):
    kind = import_module(framework).FitLoop
    for owner in (kind, kind()):
        with Patches() as patches:
            patches.replace(owner, "run", ignored)
            assert owner.run is ignored
        assert "run" not in vars(owner)


def test_references_that_were_imported_by_name_are_replaced(framework, monkeypatch):
    module, script = import_module(framework), sys.modules["__main__"]
    monkeypatch.setattr(script, "step", module.step, raising=False)
    with Patches() as patches:
        patches.wrap(module, "step", plus_one, also_in=("__main__",))
        assert script.step(0) == 1
    assert script.step(0) == 0

"""Applying and undoing patches."""

import ast
import functools
import inspect
import sys
from importlib import import_module
from types import SimpleNamespace

import pytest

from perdure.protocol.patching import internals
from perdure.protocol.patching.internals import UnsupportedVersion
from perdure.protocol.patching.patches import Patches, argument, ignored

from ...tree import tracked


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


@pytest.mark.parametrize(
    ("args", "kwargs", "seen"), [((1, "a"), {}, "a"), ((1,), {"path": "a"}, "a"), ((1,), {}, None)]
)
def test_an_intercepted_argument_is_read_and_replaced_however_it_is_passed(args, kwargs, seen):
    def redirect(call):
        assert call.argument("path") == call.get(1, "path")
        call.set(1, "path", ("redirected", call.get(1, "path")))

    module = SimpleNamespace(save=lambda step, path=None: (step, path))
    with Patches() as patches:
        patches.intercept(module, "save", redirect)
        assert module.save(*args, **kwargs) == (1, ("redirected", seen))


def save(step, path=None):
    return step, path


def in_closure(original):
    return lambda *args, **kwargs: original(*args, **kwargs)


def in_global(original):
    return lambda *args, **kwargs: save(*args, **kwargs)


def in_partial(original):
    return functools.partial(lambda inner, *args, **kwargs: inner(*args, **kwargs), original)


class InObject:
    def __init__(self, original):
        self.original = original

    def __call__(self, *args, **kwargs):
        return self.original(*args, **kwargs)


@pytest.mark.parametrize("hide", [in_closure, in_global, in_partial, InObject])
def test_arguments_are_found_behind_the_wrappers_of_other_libraries(hide):
    seen = []

    def around(original, *args, **kwargs):
        seen.append(argument(original, "path", args, kwargs))
        seen.append(inspect.signature(original).bind(*args, **kwargs).arguments["path"])
        return original(*args, **kwargs)

    module = SimpleNamespace(save=hide(save))
    with Patches() as patches:
        patches.wrap(module, "save", around)
        module.save = in_closure(module.save)
        patches.wrap(module, "save", around)
        assert module.save(1, "a") == (1, "a")
    assert seen == ["a"] * 4


def test_arguments_are_found_behind_a_wrapper_in_the_class():
    trainer = type("Trainer", (), {"save": in_closure(save)})()
    seen = []
    with Patches() as patches:
        patches.intercept(trainer, "save", lambda call: seen.append(call.argument("path")))
        assert trainer.save("a") == (trainer, "a")
    assert seen == ["a"]


def test_an_argument_whose_position_is_unknown_is_never_guessed():
    assert argument(ignored, "path", (1,), {"path": "a"}) == "a"
    with pytest.raises(UnsupportedVersion, match=r"'path'.*functools\.wraps"):
        argument(ignored, "path", (1, "a"), {})


@pytest.mark.parametrize(
    ("owner", "name"),
    [(internals, "members"), (Patches, "wrap"), (Patches(), "wrap")],
    ids=["module", "class", "object"],
)
def test_perdure_does_not_patch_itself(owner, name):
    original = getattr(owner, name)
    with Patches() as patches:
        for patch in (patches.replace, patches.decorate, patches.wrap):
            with pytest.raises(TypeError, match="perdure does not patch itself"):
                patch(owner, name, ignored)
        assert getattr(owner, name) == original


def assigned_attributes(tree):
    attributes = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return [node for node in attributes if isinstance(node.ctx, ast.Store) and isinstance(node.value, ast.Name)]


def replaced_methods(source):
    """Yield the methods to which their own class, or other code that names the class, assigns a value."""
    tree = ast.parse(source)
    stores = assigned_attributes(tree)
    for kind in (node for node in tree.body if isinstance(node, ast.ClassDef)):
        methods = {node.name for node in kind.body if isinstance(node, ast.FunctionDef) and not node.decorator_list}
        for store in stores:
            is_inside = kind.lineno <= store.lineno <= kind.end_lineno
            is_own = store.value.id == kind.name or (is_inside and store.value.id in ("self", "cls"))
            if is_own and store.attr in methods:
                yield f"{kind.name}.{store.attr}"


def test_an_assignment_to_a_method_is_found():
    source = "class A:\n def f(self): self.g = self.x = print\n def g(self): pass\nA.f = print"
    assert sorted(replaced_methods(source)) == ["A.f", "A.g"]


@pytest.mark.parametrize("directory", ["checkpoint_io", "integrations", "protocol", "worker_runtime"])
def test_no_class_of_a_trainers_process_replaces_its_own_methods(directory):
    sources = (path.read_text() for path in tracked(directory, suffix=".py"))
    assert [method for source in sources for method in replaced_methods(source)] == []

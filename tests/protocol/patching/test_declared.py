"""Every private name of torch or a framework that the source uses is declared, and the declared ones exist."""

import ast
import re
import sys

import pytest

from perdure.protocol.patching import declared

from ...tree import ROOT, tracked

PRIVATE = re.compile(r"\b_[A-Za-z]\w*")
NOT_OF_FRAMEWORKS = {
    "_PERDURE_",  # the prefix of perdure's private variables
    # The standard library and numpy.
    *("_asdict", "_codecs", "_core", "_current_frames", "_exit", "_fields", "_find_and_load", "_getframe", "_local"),
    *("_initializing", "_manager", "_reconstruct", "_reconstructor", "_register_atexit", "_replace", "_send_signal"),
    *("_run_module_as_main", "_SHUTTING_DOWN", "_signal", "_Unpickler", "_wait_for_tstate_lock", "_RELOADING"),
    # perdure's own, where another file defines them or none does.
    *("_leave_page", "_perdure_assignment", "_PERDURE_REHEARSAL", "_PERDURE_SELFTEST", "_wait_until_served"),
    *("_PERDURE_ARRAY_THROTTLE", "_PERDURE_SLURM_SOURCES", "_perdure_startup", "_worker_copy"),
    *("_PERDURE_FRAMEWORK_DETECTED", "_PERDURE_MAY_ATTACH"),
}
SUFFIX_METHODS = ("endswith", "removesuffix")


def references(node):
    """Yield the attributes of other objects, the imports, and the strings that look like names, below `node`."""
    children = ast.iter_child_nodes(node)
    match node:
        case ast.Attribute(value=owner, attr=name) if name[0] == "_":
            yield from () if ast.unparse(owner) in ("self", "cls", "super()") else [name]
        case ast.Constant(str() as text) if re.fullmatch(r"[\w.]+", text) and not text.endswith(".py"):
            yield text
        case ast.ImportFrom(level=0, module=module) if module.partition(".")[0] not in sys.stdlib_module_names:
            yield from (module, *(each.name for each in node.names))
        case ast.Import(names=names):
            yield from (each.name for each in names if each.name not in sys.stdlib_module_names)
        case ast.JoinedStr(values=values):
            children = [each for each in values if not isinstance(each, ast.Constant)]
        case ast.Call(func=ast.Attribute(attr=name)) if name in SUFFIX_METHODS:
            children = [node.func]
    for child in children:
        yield from references(child)


def definitions(tree):
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Attribute(value=ast.Name("self"), attr=name, ctx=ast.Store()):
                yield name


def used(tree):
    return set(PRIVATE.findall(" ".join(references(tree)))) - set(definitions(tree)) - NOT_OF_FRAMEWORKS


def declarations(trees):
    """Return the private names in `Internals`, in `OPTIONAL_INTERNALS`, and in the constants that those refer to."""
    constants = {}
    for node in (node for tree in trees for node in tree.body):
        match node:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if node.value:
                constants.setdefault(name, []).append(node.value)
    pending = constants.pop("OPTIONAL_INTERNALS", [])
    pending += [value for values in constants.values() for value in values if "Internals(" in ast.unparse(value)]
    names = set()
    while pending:
        for node in ast.walk(pending.pop()):
            match node:
                case ast.Name(name) | ast.Attribute(attr=name):
                    pending += constants.pop(name, [])
                case ast.Constant(str() as text):
                    names.update(PRIVATE.findall(text))
    return names


def test_every_private_name_is_declared():
    directories = ("checkpoint_io", "integrations", "launchers", "protocol/patching", "worker_runtime")
    trees = {path: ast.parse(path.read_text()) for path in tracked(*directories, suffix=".py")}
    known = declarations(trees.values())
    undeclared = [f"{path.relative_to(ROOT)}: {name}" for path, tree in trees.items() for name in used(tree) - known]
    assert not undeclared, "declare these as protocol/patching/declared.py describes:\n" + "\n".join(sorted(undeclared))


@pytest.mark.parametrize(
    "code",
    ["model._new()", "self._model._new = 1", "getattr(model, '_new')", "from torch import _new", "import torch._new"],
)
def test_each_way_to_use_a_name_is_found(code):
    assert used(ast.parse(code)) == {"_new"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_installed_torch_has_the_declared_names():
    """The frameworks' names are checked by every job in tests/faults/adapters/test_integrations.py."""
    import torch

    from perdure.worker_runtime.collectives.compatibility import watched

    features = [each for each in (*watched(torch), *declared.REQUIRED) if each.package == "torch"]
    assert [name for each in features for name in each.missing()] == []

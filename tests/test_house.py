"""The rules of the house that a tool can check: who may import whom, which names are there, what is packaged."""

import ast
import functools
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import UnionType
from typing import get_args

import pytest

from perdure.protocol.messages import agent_depot, agent_rank, controller_agent

ROOT = Path(__file__).resolve().parent.parent
PACKAGE_FOLDERS = ("bin", "checkpoint_io", "controller", "launchers", "protocol", "worker_runtime")
CODE_FOLDERS = (*PACKAGE_FOLDERS, "tests", "examples", "benchmarks")

MAY_IMPORT = {
    "protocol": {"protocol"},
    "controller": {"controller", "protocol"},
    "worker_runtime": {"worker_runtime", "protocol", "checkpoint_io"},
    "checkpoint_io": {"checkpoint_io", "protocol"},
    "launchers": {"launchers", "protocol"},
    "bin": {*PACKAGE_FOLDERS, "__version__"},
}

CORE_IMPORTS = frozenset({"msgspec"})
IMPURE = frozenset(
    {
        "asyncio",
        "concurrent",
        "datetime",
        "glob",
        "io",
        "logging",
        "multiprocessing",
        "os",
        "pathlib",
        "queue",
        "random",
        "secrets",
        "select",
        "selectors",
        "shutil",
        "socket",
        "sqlite3",
        "ssl",
        "subprocess",
        "tempfile",
        "threading",
        "time",
        "urllib",
        "uuid",
    }
)
"""Modules of the standard library that read a clock, do IO, or bring chance or threads: not for the core."""

of_one_reading = pytest.mark.xdist_group("house")
"""Rules about every file: they run where the files are parsed already."""

NESTING = 4
BLOCKS = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.With, ast.AsyncWith, ast.Try, ast.Match)
APART = (ast.expr, ast.FunctionDef, ast.AsyncFunctionDef)
"""Expressions hold no blocks, and functions in a function are measured by themselves."""


def files_of(*folders: str) -> list[Path]:
    return sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@functools.cache
def parsed(path: Path) -> ast.Module:
    """Several rules read the same file, and to parse all of them takes a second."""
    return ast.parse(path.read_text())


@functools.cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    """All of a file; to walk through all files takes another second."""
    return tuple(ast.walk(parsed(path)))


def imports_of(path: Path) -> Iterator[str]:
    """Every module that `path` imports, by its full name; ours start with `perdure.`."""
    package = ["perdure", *path.relative_to(ROOT).parent.parts]
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            module = ".".join([*base, *([node.module] if node.module else [])])
            # `from ..protocol import names` may name modules: the longer name is the one to judge.
            yield from (f"{module}.{alias.name}" for alias in node.names) if node.level else [module]


@of_one_reading
def test_folders_import_only_what_they_may() -> None:
    wrong: list[str] = []
    for path in files_of(*PACKAGE_FOLDERS):
        home = path.relative_to(ROOT).parts[0]
        for module in imports_of(path):
            first, _, rest = module.partition(".")
            if first == "perdure" and rest.split(".")[0] not in MAY_IMPORT[home]:
                wrong.append(f"{name_of(path)} imports {module}")
    assert wrong == []


@of_one_reading
def test_what_we_ask_of_linux_knows_nothing_of_ours() -> None:
    allowed = sys.stdlib_module_names | {"msgspec"}
    wrong = [
        f"{name_of(path)} imports {module}"
        for path in files_of("protocol/host")
        for module in imports_of(path)
        if module.partition(".")[0] not in allowed and not module.startswith("perdure.protocol.host.")
    ]
    assert wrong == []


@of_one_reading
def test_inside_the_package_imports_of_ours_are_relative() -> None:
    wrong: list[str] = []
    for path in files_of(*PACKAGE_FOLDERS):
        for node in nodes_of(path):
            if isinstance(node, ast.ImportFrom) and not node.level and (node.module or "").startswith("perdure."):
                wrong.append(f"{name_of(path)}:{node.lineno} from {node.module}")
    assert wrong == []


def test_the_core_is_pure() -> None:
    wrong: list[str] = []
    for path in files_of("controller/core"):
        for module in imports_of(path):
            first, _, rest = module.partition(".")
            ours = first == "perdure" and rest.startswith(("protocol", "controller.core"))
            pure = first in CORE_IMPORTS or (first in sys.stdlib_module_names and first not in IMPURE)
            if not ours and not pure:
                wrong.append(f"{name_of(path)} imports {module}")
    assert wrong == []


Arrows = dict[Path, set[Path]]
"""Who imports whom; imports for type checkers count as well."""


def arrows_in(folder: str) -> Arrows:
    """Between the files below `folder`."""
    files = {".".join(("perdure", *path.relative_to(ROOT).with_suffix("").parts)): path for path in files_of(folder)}
    files = {name.removesuffix(".__init__"): path for name, path in files.items()}
    return {
        path: {
            files[found]
            for module in imports_of(path)
            for found in (module, module.rpartition(".")[0])
            if found in files and files[found] != path
        }
        for path in files.values()
    }


def circles(arrows: Arrows) -> list[list[str]]:
    left = dict(arrows)
    while leaves := [path for path, targets in left.items() if not targets & left.keys()]:
        for path in leaves:
            del left[path]
    return [[name_of(path), *sorted(map(name_of, targets & left.keys()))] for path, targets in sorted(left.items())]


@of_one_reading
@pytest.mark.parametrize("folder", PACKAGE_FOLDERS)
def test_no_files_import_each_other_in_a_circle(folder: str) -> None:
    assert circles(arrows_in(folder)) == []


@of_one_reading
@pytest.mark.parametrize("folder", PACKAGE_FOLDERS)
def test_no_folders_import_each_other_in_a_circle(folder: str) -> None:
    """A folder and those inside of it count as one."""
    between: Arrows = {}
    for path, targets in arrows_in(folder).items():
        others = {target.parent for target in targets}
        apart = {each for each in others if not (each in path.parents or path.parent in each.parents)}
        between.setdefault(path.parent, set()).update(apart)
    assert circles(between) == []


@of_one_reading
def test_no_two_classes_have_the_same_name() -> None:
    """One word for one thing. A rank's `Round` and the controller's `RoundState` are two."""
    homes: dict[str, list[str]] = {}
    for path in files_of(*PACKAGE_FOLDERS):
        for node in nodes_of(path):
            if isinstance(node, ast.ClassDef):
                homes.setdefault(node.name, []).append(f"{name_of(path)}:{node.lineno}")
    assert {name: places for name, places in homes.items() if len(places) > 1} == {}


@of_one_reading
def test_every_member_of_an_enum_is_used() -> None:
    """A kind of fault, say, that nobody ever states, is a word without a speaker."""
    attributes, members = set[str](), dict[str, str]()
    for path in files_of(*PACKAGE_FOLDERS):
        for node in nodes_of(path):
            if isinstance(node, ast.Attribute):
                attributes.add(node.attr)
            elif isinstance(node, ast.ClassDef) and any(ast.unparse(base).endswith("Enum") for base in node.bases):
                names = [each.targets[0] for each in node.body if isinstance(each, ast.Assign)]
                members.update({ast.unparse(name): f"{name_of(path)} {node.name}" for name in names})
    assert {name: home for name, home in members.items() if name not in attributes} == {}


@of_one_reading
@pytest.mark.parametrize(
    ("messages", "reader"),
    [
        (controller_agent.FromAgent, "controller"),
        (controller_agent.FromController, "worker_runtime/agent"),
        (agent_rank.FromRank, "worker_runtime/agent"),
        (agent_rank.ToRank, "worker_runtime/rank"),
        (agent_depot.ToDepot | agent_depot.AnOrder, "checkpoint_io/depot"),
        (agent_depot.FromDepot, "worker_runtime/agent"),
    ],
)
def test_every_message_has_a_reader(messages: UnionType, reader: str) -> None:
    """Who gets it tells it from the others, or has a function for it."""
    known = {"Acknowledge"}  # its envelope says it all
    for node in (node for path in files_of(reader) for node in nodes_of(path)):
        match node:
            case ast.MatchClass(cls=kind) | ast.Call(func=ast.Name("isinstance"), args=[_, kind]):
                known.update(re.findall(r"\w+", ast.unparse(kind)))
            case ast.arg(annotation=ast.Name(name)):
                known.add(name)
    assert {each.__name__ for each in get_args(messages)} - known == set()


@of_one_reading
def test_every_word_of_the_beat_page_is_read() -> None:
    """Somewhere its number is used for something else than a store."""
    nodes = [node for path in files_of("worker_runtime") for node in nodes_of(path)]
    stores = [node for node in nodes if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)]
    in_stores = {each for node in stores for each in ast.walk(node.slice)}
    words = [node for node in nodes if isinstance(node, ast.Name) and node.id.startswith("W_")]
    read = {node.id for node in words if isinstance(node.ctx, ast.Load) and node not in in_stores}
    assert {node.id for node in words} == read


def functions_of(path: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in nodes_of(path):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def depth(node: ast.AST, around: int = 0) -> int:
    """How many blocks are inside each other; an `elif` stands beside its `if`, not in it."""
    deepest = around
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if not isinstance(child, ast.AST) or isinstance(child, APART):
                continue
            is_elif = isinstance(node, ast.If) and field == "orelse" and isinstance(child, ast.If) and len(value) == 1
            inner = around + (isinstance(child, BLOCKS) and not is_elif)
            deepest = max(deepest, depth(child, inner))
    return deepest


@of_one_reading
def test_nesting_is_shallow() -> None:
    wrong: list[str] = []
    for path in files_of(*CODE_FOLDERS):
        for function in functions_of(path):
            if (levels := depth(function)) > NESTING:
                wrong.append(f"{name_of(path)}:{function.lineno} {function.name} is {levels} deep")
    assert wrong == []


@of_one_reading
def test_every_module_begins_with_what_it_is_for() -> None:
    wrong = [name_of(path) for path in files_of(*CODE_FOLDERS) if ast.get_docstring(parsed(path)) is None]
    assert wrong == []


def test_tests_stand_where_their_modules_do() -> None:
    """tests/x/test_module.py, or test_module_topic.py, is about x/module.py."""
    strange: list[str] = []
    for path in files_of(*(f"tests/{folder}" for folder in PACKAGE_FOLDERS)):
        folder = ROOT / path.relative_to(ROOT / "tests").parent
        about = path.stem.removeprefix("test_").split("_")
        names = {"_".join(about[:end]) for end in range(1, len(about) + 1)}
        if path.stem.startswith("test_") and not names & {module.stem for module in folder.glob("*.py")}:
            strange.append(name_of(path))
    assert strange == []


def test_every_folder_is_on_the_map() -> None:
    _, drawn, _ = (ROOT / "docs" / "design.md").read_text().split("```", 2)
    assert {path.parent.name for path in files_of(*PACKAGE_FOLDERS)} == set(re.findall(r"(\w+)/", drawn))


def test_every_module_is_packaged() -> None:
    """A folder that pyproject.toml does not list is there in an editable install, and missing from the wheel."""
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    needed = {".".join(("perdure", *path.relative_to(ROOT).parent.parts)) for path in files_of(*PACKAGE_FOLDERS)}
    assert sorted(needed | {"perdure"}) == sorted(setuptools["packages"])
    bare = [
        name for name in needed if not (ROOT / name.replace(".", "/").removeprefix("perdure/") / "__init__.py").exists()
    ]
    assert bare == [], "folders without __init__.py"


def test_no_module_of_bin_has_a_name_of_the_standard_library() -> None:
    """Python puts a script's own folder first on its path: bin/inspect.py would replace the standard module."""
    assert {path.stem for path in files_of("bin")} & sys.stdlib_module_names == {"__init__"} & sys.stdlib_module_names


def loaded_by(code: str, *watched: str) -> list[str]:
    """Which of the modules `watched` a fresh interpreter has loaded after `code`."""
    script = f"{code}\nimport sys\nprint(*[name for name in {watched!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-I", "-c", script], capture_output=True, text=True, timeout=300, check=True)
    return done.stdout.split()


def test_importing_perdure_is_light() -> None:
    assert loaded_by("import perdure; perdure.__version__", "torch", "numpy", "trio", "zmq", "msgspec") == []


@pytest.mark.parametrize("folder", ["worker_runtime/agent", "controller", "protocol", "bin"])
def test_agent_controller_and_commands_never_import_torch(folder: str) -> None:
    """Torch costs seconds and hundreds of megabytes; only ranks pay that."""
    modules = [
        ".".join(("perdure", *path.relative_to(ROOT).with_suffix("").parts)).removesuffix(".__init__")
        for path in files_of(folder)
    ]
    assert loaded_by("\n".join(f"import {module}" for module in modules), "torch", "numpy") == []


def test_importing_the_runtime_does_not_import_torch() -> None:
    """The trainer decides when torch is imported; a reserve may wait with only what its program needs."""
    assert loaded_by("import perdure.worker_runtime", "torch", "numpy", "trio") == []


# The parts are joined here so that this file does not contain what it forbids.
FORBIDDEN = re.compile(
    "|".join(
        (
            "/wor" + "k/",
            "/op" + r"t/(?:wheels|pypi)",
            "/tmp/" + "(?:perdure/|bash_jobs)",
            "/roo" + "t/",
            r"pythonho" + r"sted|pyp" + r"i\.org|npmj" + r"s\.|deb\.debi" + "an",
            "[0-9]+ help" + "ers|other help" + "ers|sub-?ag" + "ent",
            "(?i:clau" + "de|anthro" + "pic|chatg" + "pt|copi" + "lot)",
            r"\bTO" + r"DO\b|\bFIX" + r"ME\b|\bX" + r"XX\b",
        )
    )
)


def tracked_files() -> list[Path]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    try:
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("not a git checkout")
    return [path for name in listed.split("\0") if name and (path := ROOT / name).is_file()]


def test_no_file_names_a_machine_or_leaves_work_undone() -> None:
    wrong: list[str] = []
    for path in tracked_files():
        try:
            text = path.read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue
        for number, line in enumerate(text.splitlines(), 1):
            if found := FORBIDDEN.search(line):
                wrong.append(f"{name_of(path)}:{number} {found[0]}")
    assert wrong == []


def test_constraints_pin_every_direct_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
    names = {re.split(r"[\[<>=]", each)[0] for each in wanted}
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = {line.split("==")[0] for line in lines if line and not line.startswith("#")}
    assert pinned == names

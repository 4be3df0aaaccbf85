"""Project rules that a tool can check: import layers, naming and packaging."""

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

import perdure
from perdure import checkpoint_io
from perdure.protocol.messages import agent_daemon, agent_rank, controller_agent

from .tree import PACKAGE_FOLDERS, ROOT, tracked

CODE_FOLDERS = (*PACKAGE_FOLDERS, "tests", "examples", "benchmarks")

MAY_IMPORT = {
    "protocol": {"protocol"},
    "controller": {"controller", "protocol"},
    "worker_runtime": {"worker_runtime", "protocol", "checkpoint_io"},
    "checkpoint_io": {"checkpoint_io", "protocol"},
    "launchers": {"launchers", "protocol"},
    "integrations": {"integrations", "checkpoint_io", "protocol", "worker_runtime"},
    "cli": {*PACKAGE_FOLDERS, ""},
}
"""The empty name stands for `perdure` itself, which has the version."""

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
"""Standard modules that the core must not import, because they involve clocks, IO, randomness or threads."""

shares_parsed_files = pytest.mark.xdist_group("house")
"""Runs the whole-tree checks in one xdist worker, so that they share the parsed files."""

NESTING = 4
BLOCKS = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.With, ast.AsyncWith, ast.Try, ast.Match)
APART = (ast.expr, ast.FunctionDef, ast.AsyncFunctionDef)
"""Nodes that `depth` skips: expressions contain no blocks, and nested functions are measured separately."""


def files_of(*folders: str) -> list[Path]:
    return tracked(*folders, suffix=".py")


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@functools.cache
def parsed(path: Path) -> ast.Module:
    """Parse a file. Cached, because parsing all files takes a second."""
    return ast.parse(path.read_text())


@functools.cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    """Return all AST nodes of a file. Cached, because walking all files takes a second."""
    return tuple(ast.walk(parsed(path)))


@pytest.fixture(scope="module", autouse=True)
def _free_parsed_files() -> Iterator[None]:
    """Millions of nodes would slow down every later garbage collection and fork of this process."""
    yield
    nodes_of.cache_clear()
    parsed.cache_clear()


def imports_of(path: Path) -> Iterator[str]:
    """Yield the absolute name of every module that `path` imports."""
    package = ["perdure", *path.relative_to(ROOT).parent.parts]
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            module = ".".join([*base, *([node.module] if node.module else [])])
            # `from ..protocol import names` may import modules, so check the longer name.
            yield from (f"{module}.{alias.name}" for alias in node.names) if node.level else [module]


@shares_parsed_files
def test_packages_import_only_allowed_layers() -> None:
    wrong: list[str] = []
    for path in files_of(*PACKAGE_FOLDERS):
        allowed = MAY_IMPORT[path.relative_to(ROOT).parts[0]]
        for module in imports_of(path):
            first, _, rest = module.partition(".")
            if first == "perdure" and rest.split(".")[0] not in allowed:
                wrong.append(f"{name_of(path)} imports {module}")
    assert wrong == []


def imports_for_adapters() -> set[tuple[str, str]]:
    """Return each directory and package or module in the table of ARCHITECTURE.md."""
    section = (ROOT / "ARCHITECTURE.md").read_text().partition("### What an adapter may import")[2].partition("###")[0]
    return {
        (directory, f"perdure.{allowed.replace('/', '.')}.")
        for directory, cell in re.findall(r"^\| `(\S+)` \|(.*?)\|", section, re.MULTILINE)
        for allowed in re.findall(r"`(\S+)`", cell)
    }


@shares_parsed_files
def test_adapters_import_exactly_what_the_architecture_lists() -> None:
    public = {f"perdure.{module}.{name}" for name, module in perdure._MODULES.items()}
    public |= {f"perdure.checkpoint_io.{name}" for name in checkpoint_io.__all__}
    rules = imports_for_adapters()
    unused = set(rules)
    wrong: list[str] = []
    for path in files_of("integrations"):
        for module in imports_of(path):
            if not module.startswith("perdure.") or module.startswith("perdure.integrations.") or module in public:
                continue
            matching = {rule for rule in rules if name_of(path).startswith(rule[0]) and module.startswith(rule[1])}
            unused -= matching
            if not matching:
                wrong.append(f"{name_of(path)} imports {module}")
    assert (wrong, unused) == ([], set())


@pytest.mark.parametrize(
    ("pattern", "files"),
    [
        (r"\(.*, \"checkpoint_and_decide_exit\",", {"after_step.py"}),
        (r"abspath|realpath|\.resolve\(", {"migrations.py"}),  # `protocol/host/paths.py` compares the others
    ],
)
def test_the_megatron_adapter_does_this_in_one_place(pattern: str, files: set[str]) -> None:
    assert {path.name for path in files_of("integrations/megatron") if re.search(pattern, path.read_text())} == files


@shares_parsed_files
def test_only_hand_written_loops_need_the_inference_of_steps() -> None:
    wrong = [
        f"{name_of(path)} imports {module}"
        for path in files_of("worker_runtime/rank", "worker_runtime/training", "integrations")
        for module in imports_of(path)
        if module.startswith("perdure.worker_runtime.own_loop")
    ]
    assert wrong == []


@shares_parsed_files
def test_protocol_host_imports_no_other_perdure_module() -> None:
    allowed = sys.stdlib_module_names | {"msgspec", "psutil", "rich"}
    wrong = [
        f"{name_of(path)} imports {module}"
        for path in files_of("protocol/host")
        for module in imports_of(path)
        if module.partition(".")[0] not in allowed and not module.startswith("perdure.protocol.host.")
    ]
    assert wrong == []


@shares_parsed_files
def test_imports_within_the_package_are_relative() -> None:
    wrong: list[str] = []
    for path in files_of(*PACKAGE_FOLDERS):
        for node in nodes_of(path):
            if isinstance(node, ast.ImportFrom) and not node.level and (node.module or "").startswith("perdure."):
                wrong.append(f"{name_of(path)}:{node.lineno} from {node.module}")
    assert wrong == []


def test_only_one_directory_reaches_into_cpython() -> None:
    internals = re.compile(r"^(import|from) (dis|opcode)\b|\.co_code\b|pythonapi|__basicsize__", re.MULTILINE)
    directories = {name_of(path.parent) for path in files_of(*PACKAGE_FOLDERS) if internals.search(path.read_text())}
    assert directories == {"worker_runtime/cpython"}


def test_the_package_never_draws_from_the_scripts_generator() -> None:
    """A draw from Python's global generator changes the training. Use `protocol/host/jitter.py` or an own generator."""
    draw = re.compile(r"\brandom\.(uniform|random|rand[a-z]+|choices?|shuffle|sample|getrandbits|gauss|\w+variate)\(")
    texts = {name_of(path): path.read_text() for path in files_of(*PACKAGE_FOLDERS)}
    assert [name for name, text in texts.items() if "import random\n" in text and draw.search(text)] == []


def test_only_one_module_counts_hot_spares() -> None:
    """Eleven policies once had their own count, and announced spares that never took over."""
    counting = re.compile(r"\bhot_spares\(|\.exclusion = ")
    found = {name_of(path) for path in files_of(*PACKAGE_FOLDERS) if counting.search(path.read_text())}
    assert found == {"controller/core/policies/placement/spares.py", "controller/core/state/nodes.py"}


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


ImportGraph = dict[Path, set[Path]]
"""Import graph: file -> the files that it imports, including under TYPE_CHECKING."""


def import_graph(folder: str) -> ImportGraph:
    """Return the import graph of the files under `folder`."""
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


def import_cycles(arrows: ImportGraph) -> list[list[str]]:
    left = dict(arrows)
    while leaves := [path for path, targets in left.items() if not targets & left.keys()]:
        for path in leaves:
            del left[path]
    return [[name_of(path), *sorted(map(name_of, targets & left.keys()))] for path, targets in sorted(left.items())]


@shares_parsed_files
@pytest.mark.parametrize("folder", PACKAGE_FOLDERS)
def test_no_import_cycles_between_files(folder: str) -> None:
    assert import_cycles(import_graph(folder)) == []


@shares_parsed_files
@pytest.mark.parametrize("folder", PACKAGE_FOLDERS)
def test_no_import_cycles_between_directories(folder: str) -> None:
    """Imports between a directory and its subdirectories do not count."""
    between: ImportGraph = {}
    for path, targets in import_graph(folder).items():
        others = {target.parent for target in targets}
        apart = {each for each in others if not (each in path.parents or path.parent in each.parents)}
        between.setdefault(path.parent, set()).update(apart)
    assert import_cycles(between) == []


@shares_parsed_files
def test_every_member_of_an_enum_is_used() -> None:
    """An unused member, such as a fault kind that is never reported, is dead code."""
    attributes, members = set[str](), dict[str, str]()
    for path in files_of(*PACKAGE_FOLDERS):
        for node in nodes_of(path):
            if isinstance(node, ast.Attribute):
                attributes.add(node.attr)
            elif isinstance(node, ast.ClassDef) and any(ast.unparse(base).endswith("Enum") for base in node.bases):
                names = [each.targets[0] for each in node.body if isinstance(each, ast.Assign)]
                members.update({ast.unparse(name): f"{name_of(path)} {node.name}" for name in names})
    assert {name: home for name, home in members.items() if name not in attributes} == {}


@shares_parsed_files
@pytest.mark.parametrize(
    ("messages", "reader"),
    [
        (controller_agent.FromAgent, "controller"),
        (controller_agent.FromController, "worker_runtime/agent"),
        (agent_rank.FromRank, "worker_runtime/agent"),
        (agent_rank.ToRank, "worker_runtime/rank"),
        (agent_daemon.ToDaemon | agent_daemon.AnOrder, "checkpoint_io/daemon"),
        (agent_daemon.FromDaemon, "worker_runtime/agent"),
    ],
)
def test_every_message_has_a_reader(messages: UnionType, reader: str) -> None:
    """The receiver matches on the message type or has a function that takes it."""
    known = {"Acknowledge"}  # only its envelope matters
    known |= {"InProgress", "Done"}  # these go to an operator's command, never to an agent
    for node in (node for path in files_of(reader) for node in nodes_of(path)):
        match node:
            case ast.MatchClass(cls=kind) | ast.Call(func=ast.Name("isinstance"), args=[_, kind]):
                known.update(re.findall(r"\w+", ast.unparse(kind)))
            case ast.arg(annotation=ast.Name(name)):
                known.add(name)
    assert {each.__name__ for each in get_args(messages)} - known == set()


@shares_parsed_files
def test_every_word_of_the_heartbeat_page_is_read() -> None:
    """Each index constant is used somewhere other than in an assignment target."""
    nodes = [node for path in files_of("worker_runtime") for node in nodes_of(path)]
    stores = [node for node in nodes if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)]
    in_stores = {each for node in stores for each in ast.walk(node.slice)}
    words = [node for node in nodes if isinstance(node, ast.Name) and node.id.startswith("W_")]
    read = {node.id for node in words if isinstance(node.ctx, ast.Load) and node not in in_stores}
    assert {node.id for node in words} == read


@shares_parsed_files
def test_names_that_some_builds_of_python_lack_come_from_syscalls() -> None:
    """conda-forge's Python lacks these names, so only protocol/host/syscalls.py may use them."""
    names = re.compile(r"pidfd_\w+|P_PIDFD|memfd_create|MFD_\w+|F_\w*SEAL\w*|copy_file_range|RWF_\w+")
    optional = re.compile(rf"(os|signal|fcntl)\.({names.pattern})")
    wrong: list[str] = []
    for path in set(files_of(*PACKAGE_FOLDERS, "tests")) - {ROOT / "protocol/host/syscalls.py"}:
        if not names.search(path.read_text()):
            continue
        for node in nodes_of(path):
            match node:
                case ast.Attribute(value=ast.Name(module), attr=name):
                    used = [f"{module}.{name}"]
                case ast.ImportFrom(module=module, names=aliases):
                    used = [f"{module}.{alias.name}" for alias in aliases]
                case _:
                    continue
            wrong += [f"{name_of(path)}:{node.lineno} {each}" for each in used if optional.fullmatch(each)]
    assert wrong == []


def functions_in(node: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield child
        if not isinstance(child, ast.expr):
            yield from functions_in(child)


def depth(node: ast.AST, around: int = 0) -> int:
    """Return the maximum nesting depth of blocks. An `elif` is at the depth of its `if`."""
    deepest = around
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if not isinstance(child, ast.AST) or isinstance(child, APART):
                continue
            is_elif = isinstance(node, ast.If) and field == "orelse" and isinstance(child, ast.If) and len(value) == 1
            inner = around + (isinstance(child, BLOCKS) and not is_elif)
            deepest = max(deepest, depth(child, inner))
    return deepest


@shares_parsed_files
def test_nesting_is_shallow() -> None:
    wrong: list[str] = []
    for path in files_of(*CODE_FOLDERS):
        for function in functions_in(parsed(path)):
            if (levels := depth(function)) > NESTING:
                wrong.append(f"{name_of(path)}:{function.lineno} {function.name} is {levels} deep")
    assert wrong == []


@shares_parsed_files
def test_every_module_has_a_docstring() -> None:
    wrong = [name_of(path) for path in files_of(*CODE_FOLDERS) if ast.get_docstring(parsed(path)) is None]
    assert wrong == []


OLD_WORDS = frozenset(
    {"depot", "stock", "stocked", "gate", "gates", "seat", "seats", "seated", "deputy", "story", "stories"}
)


def names_defined_by(node: ast.AST) -> Iterator[str]:
    """Yield the names that `node` defines. The fields of a class are assignments too."""
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()) | ast.arg(arg=name):
            yield name
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield node.name


@shares_parsed_files
def test_old_words_are_only_keys() -> None:
    """ARCHITECTURE.md has the present word for each."""
    wrong: list[str] = []
    for path in files_of(*CODE_FOLDERS):
        names = {path.stem, *(name for node in nodes_of(path) for name in names_defined_by(node))}
        for name in sorted(names):
            words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}
            if words & OLD_WORDS:
                wrong.append(f"{name_of(path)}: {name}")
    assert wrong == []


def test_the_source_map_lists_every_directory() -> None:
    _, drawn, _ = (ROOT / "ARCHITECTURE.md").read_text().partition("### Source map")[2].split("```", 2)
    directories = {"api", "bin", *(path.parent.name for path in files_of(*PACKAGE_FOLDERS))}
    assert directories == set(re.findall(r"(\w+)/", drawn))


def test_every_module_is_packaged() -> None:
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    assert setuptools["package-dir"] == {"perdure": "api"} | {f"perdure.{name}": name for name in PACKAGE_FOLDERS}
    bare = {path.parent for path in files_of(*PACKAGE_FOLDERS) if not path.with_name("__init__.py").exists()}
    assert bare == set(), "directories without __init__.py"


def loaded_by(code: str, *watched: str) -> list[str]:
    """Run `code` in a new interpreter and return which of the `watched` modules it loaded."""
    script = f"{code}\nimport sys\nprint(*[name for name in {watched!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-I", "-c", script], capture_output=True, text=True, timeout=300, check=True)
    return done.stdout.split()


def test_importing_perdure_is_light() -> None:
    assert loaded_by("import perdure; perdure.__version__", "torch", "numpy", "trio", "zmq", "msgspec") == []


@pytest.mark.parametrize("folder", ["worker_runtime/agent", "controller", "protocol", "cli"])
def test_agent_controller_and_commands_never_import_torch(folder: str) -> None:
    """Importing torch costs seconds and hundreds of megabytes, which only ranks should pay."""
    modules = [
        ".".join(("perdure", *path.relative_to(ROOT).with_suffix("").parts)).removesuffix(".__init__")
        for path in files_of(folder)
    ]
    assert loaded_by("\n".join(f"import {module}" for module in modules), "torch", "numpy") == []


def test_importing_the_runtime_does_not_import_torch() -> None:
    """The trainer decides when to import torch, so a hot spare loads only what its script needs."""
    assert loaded_by("import perdure.worker_runtime", "torch", "numpy", "trio") == []


@pytest.mark.parametrize("module", ["cli.main", "worker_runtime.rank.entry"])
def test_the_help_and_the_ranks_start_without_slow_libraries(module: str) -> None:
    assert loaded_by(f"import perdure.{module}", "cryptography", "psutil", "rich.console") == []


def test_file_names_are_portable() -> None:
    """This also finds what a test has written to a path made from a mock."""
    assert [name for path in tracked() if re.search(r"[\s<>:|?*'\"]", name := name_of(path))] == []


def test_constraints_pin_every_direct_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
    names = {re.split(r"[\[<>=]", each)[0] for each in wanted}
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = {line.split("==")[0] for line in lines if line and not line.startswith("#")}
    assert pinned == names

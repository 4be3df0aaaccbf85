"""Measures which statements of the package's CUDA branches the tests execute, in every process of their jobs.

    .venv/bin/python tests/gpu/cuda_coverage.py [PYTEST ARGUMENTS]

It runs TESTS, prints the statements that were not executed, and exits with 1 if there are any or if a test fails.
`--list` prints all statements instead.

A statement in a function belongs to a CUDA branch if

- its module is one of GPU_MODULES, or the name of its function matches WORDS;
- its own code matches WORDS; or
- it depends on a condition that matches WORDS: it is inside that `if` or loop, or follows such a guard clause.

The tests import a copy of the package whose bytecode creates a marker file before each of these statements. Unlike a
trace function, this survives SIGKILL, forks and exceptions from signal handlers.
"""

import ast
import importlib.util
import marshal
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ("bin", "checkpoint_io", "launchers", "protocol", "worker_runtime")
WORDS = re.compile(
    r"cuda|nccl|nvml|gpu|pinning|unpinned|\.pinned$|is_cpu|queued_work|backends$|used_devices|self\._device\.",
    re.IGNORECASE,
)
GPU_MODULES = ("backends", "collective_errors", "device_waits", "devices", "gpu_health", "graphs", "pinning")
TESTS = (
    "tests/gpu",
    "tests/faults/test_gpu_*.py",
    "tests/worker_runtime/results/test_device*.py",
    "tests/worker_runtime/results/test_*_gpu.py",
    "tests/worker_runtime/collectives/test_backends.py",
    "tests/worker_runtime/collectives/test_gpu_health.py",
    "tests/worker_runtime/collectives/test_graphs.py",
    "tests/worker_runtime/collectives/test_hooks.py",
    "tests/worker_runtime/shared/test_environment_rules.py",
    "tests/bin/doctor/test_machine_checks.py",
    "tests/bin/launch/test_torchrun_options.py",
    "tests/launchers/test_slurm_site.py",
)
"""The tests on the simulator, and the tests of code that judges GPUs without using one."""
SELFTESTS = (
    "tests/bin/selftest/test_selftest_command.py::test_it_passes_on_the_simulator",
    "tests/bin/selftest/test_selftest_command.py::test_it_passes_on_gloo_and_ignores_the_users_settings",
)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def _matches(node):
    """Return whether an expression has one of WORDS in a name, or in a string that is no sentence."""
    for each in ast.walk(node):
        match each:
            case ast.Name(word) | ast.Constant(str(word)) if " " not in word and WORDS.search(word):
                return True
            case ast.Attribute() if WORDS.search(ast.unparse(each)):
                return True
    return False


def _blocks(statement):
    owners = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    return [
        block for each in owners for name in ("body", "orelse", "finalbody") if (block := getattr(each, name, None))
    ]


def _is_code(statement):
    is_text = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not is_text and not isinstance(statement, (*FUNCTIONS, ast.ClassDef, ast.Global, ast.Nonlocal))


def _is_other_case(statement, block):
    """Return whether a block of an `if` is the one for CPU tensors, or an `elif` with a condition of its own."""
    if not isinstance(statement, ast.If):
        return False
    if block is statement.body:
        return "is_cpu" in ast.unparse(statement.test)
    return isinstance(block[-1], ast.If) and block[-1].col_offset == statement.col_offset


def select(block, selected, in_function=False):
    """Yield each statement of a CUDA branch, with its block. `selected`: whether the whole block is in one."""
    for statement in list(block):
        head = [each for each in ast.iter_child_nodes(statement) if isinstance(each, ast.expr | ast.withitem)]
        is_function = isinstance(statement, FUNCTIONS)
        matches = bool(WORDS.search(statement.name)) if is_function else any(map(_matches, head))
        if in_function and _is_code(statement) and (selected or matches):
            yield statement, block
        for inner in _blocks(statement):
            depends = matches and not _is_other_case(statement, inner)
            yield from select(inner, selected or depends, in_function or is_function)
        if matches and isinstance(statement, ast.If) and isinstance(statement.body[-1], ast.Return | ast.Continue):
            selected = True


def instrument(copy, hits):
    """Write instrumented bytecode into a copy of the package. Return the statements by the names of their markers."""
    found = {}
    for path in sorted(path for folder in PACKAGE for path in (copy / folder).rglob("*.py")):
        source = path.read_text()
        tree, lines = ast.parse(source), source.splitlines()
        for statement, block in list(select(tree.body, path.stem in GPU_MODULES)):
            marker = str(len(found))
            found[marker] = f"{path.relative_to(copy)}:{statement.lineno}: {lines[statement.lineno - 1].strip()}"
            probe = ast.parse(f"open({str(hits / marker)!r}, 'wb').close()").body[0]
            for node in ast.walk(probe):
                ast.copy_location(node, statement)
            block.insert(block.index(statement), probe)
        compiled = Path(importlib.util.cache_from_source(path))
        compiled.parent.mkdir(exist_ok=True)
        unchecked = (1).to_bytes(4, "little") + bytes(8)  # PEP 552: Python does not compare it with the source
        code = compile(tree, path, "exec", dont_inherit=True)
        compiled.write_bytes(importlib.util.MAGIC_NUMBER + unchecked + marshal.dumps(code))
    return found


def main(arguments):
    with tempfile.TemporaryDirectory(prefix="cuda-coverage-") as directory:
        copy, hits = Path(directory, "perdure"), Path(directory, "hits")
        for folder in (*PACKAGE, "controller", "examples"):
            shutil.copytree(ROOT / folder, copy / folder, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "__init__.py", copy)
        hits.mkdir()
        statements = instrument(copy, hits)
        if arguments == ["--list"]:
            print(*statements.values(), sep="\n")
            return 0
        tests = [path for pattern in TESTS for path in sorted(ROOT.glob(pattern))]
        command = [sys.executable, "-m", "pytest", "-q", *(arguments or [*tests, *SELFTESTS])]
        failed = subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": directory}).returncode
        missed = [text for marker, text in statements.items() if not (hits / marker).exists()]
    print(*missed, f"{len(statements) - len(missed)} of {len(statements)} CUDA statements were executed", sep="\n")
    return int(bool(failed or missed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

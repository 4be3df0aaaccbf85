"""Hashes the functions of `table.py` without importing Megatron, and describes how two releases differ."""

import ast
import functools
import hashlib
import json
from pathlib import Path

from perdure.protocol.host.versions import numbers

from .table import ASSUMPTIONS, FUNCTIONS

STORED = Path(__file__).with_name("hashes.json")
"""For each version of Bridge, the hashes of the functions that it has, with its megatron-core and NVRx."""
DEFINITIONS = (ast.FunctionDef, ast.ClassDef)


def hashes_in(*directories):
    """Return the hash of each function that exists. As in `sys.path`, the first directory with a package counts."""

    @functools.cache
    def parsed(module):
        names = module.split(".")
        directory = next((each for each in directories if Path(each, names[0]).is_dir()), directories[0])
        path = Path(directory, *names).with_suffix(".py")
        return ast.parse(path.read_bytes() if path.exists() else "")

    hashes = {}
    for function in FUNCTIONS:
        module, name = function.split(":")
        if definition := _find(parsed(module), name):
            hashes[function] = hashlib.sha256(repr(_code_of(definition)).encode()).hexdigest()[:12]
    return hashes


def _find(node, dotted_name):
    for name in dotted_name.split("."):
        node = next((each for each in node.body if isinstance(each, DEFINITIONS) and each.name == name), None)
        if node is None:
            return None
    return node


def _code_of(node):
    """Return a syntax tree without docstrings. Unlike that of `ast.dump`, the result is the same in every Python."""
    if isinstance(node, list):
        return [_code_of(each) for each in node if not _is_only_text(each)]
    if not isinstance(node, ast.AST):
        return node
    fields = {name: _code_of(value) for name, value in ast.iter_fields(node) if value not in (None, [])}
    return type(node).__name__, sorted(fields.items())


def _is_only_text(node):
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def stored_hashes():
    return json.loads(STORED.read_text())


def store(bridge, hashes):
    releases = stored_hashes() | {bridge: hashes}
    ordered = {version: releases[version] for version in sorted(releases, key=numbers)}
    STORED.write_text(json.dumps(ordered, indent=1) + "\n")


def describe_changes(bridge, hashes):
    """Name the functions that differ from the stored ones of this Bridge, or else of the one before it."""
    stored = stored_hashes()
    base = max((each for each in stored if numbers(each) <= numbers(bridge)), key=numbers, default=min(stored))
    lines = []
    for function in FUNCTIONS:
        if hashes.get(function) == stored[base].get(function):
            continue
        change = "differs from" if function in hashes else "is gone since"
        lines.append(f"{function} {change} the release of Bridge {base}")
        for assumption in ASSUMPTIONS:
            if function in assumption.functions:
                lines.append(f"    {', '.join(assumption.files)}: {assumption.text}")
    return "\n".join(lines)

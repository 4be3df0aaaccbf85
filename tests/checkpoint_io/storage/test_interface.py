"""Only `checkpoint_io/storage/` knows whether a location is a path or a URL."""

import ast
import re

import pytest

from ...tree import ROOT, tracked

CHECKED = ("cli", "checkpoint_io", "integrations", "worker_runtime")
"""The directories that may import `checkpoint_io`. The others can only parse a setting's text."""
FRAMEWORK_PATHS = (
    "integrations/megatron/options/paths.py",
    "worker_runtime/identity/lightning_loggers.py",
    "worker_runtime/training/boundary/files.py",
    "worker_runtime/training/job_requests.py",
)
"""These recognize any URL among the paths that a framework opens itself, which never reach perdure's storage."""
IMPLEMENTATIONS = re.compile(r"ObjectPath|DirectoryStorage|(Rename|Marker)(Store|Checkpoint)|is_store_url")
HINTS = re.compile(rf"{IMPLEMENTATIONS.pattern}|://|storage\.location")
"""Only a file that contains one of these needs to be parsed."""


def questions_in(source):
    """Return the numbers of the lines that ask which kind of storage a location is in."""
    has_locations = "storage.location import" in source
    lines = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) if IMPLEMENTATIONS.fullmatch(name):
                lines.append(node.lineno)
            case ast.Compare(left=ast.Constant("://")):
                lines.append(node.lineno)
            case ast.Call(func=ast.Name("isinstance"), args=[_, ast.Name("Path")]) if has_locations:
                lines.append(node.lineno)
    return lines


@pytest.mark.parametrize(
    "question", ["isinstance(x, Path)", "isinstance(x, ObjectPath)", "is_store_url(x)", "'://' in x"]
)
def test_each_form_of_the_question_is_found(question):
    assert questions_in(f"from ..storage.location import Location\n{question}") == [2]


def test_no_module_outside_storage_asks_whether_a_location_is_a_path_or_a_url():
    """Add the operation that differs to `storage/interface.py` or `storage/commits/interface.py` instead."""
    wrong = []
    for path in tracked(*CHECKED, suffix=".py"):
        name = path.relative_to(ROOT).as_posix()
        if name.startswith("checkpoint_io/storage/") or name in FRAMEWORK_PATHS:
            continue
        source = path.read_text()
        if HINTS.search(source):
            wrong += [f"{name}:{line}" for line in questions_in(source)]
    assert wrong == []

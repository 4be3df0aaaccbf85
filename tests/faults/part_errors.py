"""Makes a statement of an optional part raise an error, in the process of a rank.

A *place* is a statement with a call, as `FILE:LINE`. Without PART_ERROR, `arm` records the places that the job reaches.
With it, that place raises from a given visit on, and then also in all later rounds, as a real bug would.

`python part_errors.py SCRIPT ...` arms the process, and then runs a script.
"""

import ast
import gc
import importlib
import json
import os
import runpy
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FunctionType

ROOT = Path(__file__).resolve().parents[2]

FILES = {
    "rescues": {
        "worker_runtime/rank/rescue": (
            *("backup_links", "boundary_cost", "naming", "replica_search", "rescue_readiness", "rescuing", "sampling"),
            *("snapshot", "state_backups", "transfers", "unsaved", "updates", "watching"),
        )
    },
    "standby_checkpoints": {"checkpoint_io/saving": ("standby", "standby_interval", "standby_shards")},
    "precautions": {"checkpoint_io/saving": ("precautions",)},
    "state_search": {
        "worker_runtime/training/walk": (
            *("caches", "contents", "encoding", "following", "lazy_setup", "recording", "repeats", "severities"),
            *("survivors", "tracker"),
        )
    },
    "resume_check": {"worker_runtime/resume_check": ("check", "losses", "recorder", "records")},
    "straggler_timing": {
        "worker_runtime/collectives": ("bucket_waits", "device_waits"),
        "worker_runtime/rank/heartbeats": ("stall_meter",),
    },
    "restart_timing": {"worker_runtime/shared": ("start_times",)},
    "risk_report": {"worker_runtime/rank/rescue": ("risk_reporter",)},
}
"""The fork server runs in the agent, and has its tests in tests/worker_runtime/agent/."""

PART_OF = {
    f"{directory}/{name}.py": part
    for part, directories in FILES.items()
    for directory, names in directories.items()
    for name in names
}

EXEMPT = {
    *("__init__", "_guarded", "note_fork"),  # these only store fields, or are the guard
    *("timed_groups", "timed_restore"),  # these only create an object
    *("_add_batch", "note_taken"),  # any error means an unknown kind of batch
    *("_synchronize", "decode"),  # any error counts as one of the storage
    "_flatten",  # any error counts as a refusal by the user's hooks or state dicts
}
MOST_VISITS = 6

visits = Counter()


class Unforeseen(Exception):
    pass


def _folder():
    return Path(os.environ["FAULTS_FOLDER"])


def _record(place):
    visits[place] += 1
    if visits[place] <= MOST_VISITS and "RANK" in os.environ:
        with open(_folder() / f"places-{os.environ['RANK']}", "a") as file:
            file.write(f"{place}\n")


def _is_struck(place):
    plan = json.loads(os.environ["PART_ERROR"])
    rank = int(os.environ.get("RANK", -1))
    mark = _folder() / f"struck-{rank}"
    visits[place] += 1
    if rank in plan["ranks"] and visits[place] >= plan["visit"]:
        mark.touch()
    return mark.exists()


class _Inserter(ast.NodeTransformer):
    """Puts a call of `_visit_place` before the statements in functions, or only before the one at `line`."""

    def __init__(self, file, line):
        self._file = file
        self._line = line

    def visit(self, node):
        if isinstance(node, ast.FunctionDef) and node.name in EXEMPT:
            return node
        self.generic_visit(node)
        if not _has_own_call(node) or self._line not in (None, node.lineno):
            return node
        place = f"{self._file}:{node.lineno}"
        [call] = ast.parse(f"if _visit_place({place!r}): raise _Unforeseen({place!r})").body
        return [ast.increment_lineno(call, node.lineno - 1), node]


def _has_own_call(node):
    """Whether `node` is a statement that makes a call outside its blocks."""
    if not isinstance(node, ast.stmt) or isinstance(node, ast.FunctionDef | ast.ClassDef):
        return False
    expressions = [child for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr | ast.withitem)]
    return any(isinstance(inner, ast.Call) for expression in expressions for inner in ast.walk(expression))


def _key(code):
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _codes_in(code):
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_name != "<lambda>":
            yield inner
            yield from _codes_in(inner)


def _rewrite(files, line, visit):
    codes = {}
    for file in files:
        module = importlib.import_module("perdure." + file.removesuffix(".py").replace("/", "."))
        module._visit_place = visit
        module._Unforeseen = Unforeseen
        tree = _Inserter(file, line).visit(ast.parse((ROOT / file).read_text()))
        codes |= {_key(code): code for code in _codes_in(compile(tree, module.__file__, "exec"))}
    gc.unfreeze()  # the functions of a forked process would not be listed
    for found in gc.get_objects():
        if type(found) is FunctionType and _key(found.__code__) in codes:
            found.__code__ = codes[_key(found.__code__)]
    gc.freeze()


def arm():
    if "PART_ERROR" not in os.environ:
        _rewrite(PART_OF, None, _record)
        return
    file, line = json.loads(os.environ["PART_ERROR"])["place"].split(":")
    _rewrite([file], int(line), _is_struck)


if __name__ == "__main__":
    arm()
    sys.argv.pop(0)
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")

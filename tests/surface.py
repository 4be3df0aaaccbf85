"""Prints the public surface of the installed perdure, one fact per line. It also works on earlier releases.

To pin a release: `python tests/surface.py > tests/stored/surface/VERSION.txt`. `test_surface.py` then fails if a later
version lacks any of the lines.
"""

import argparse
import ast
import contextlib
import enum
import importlib
import inspect
import io
import json
import shutil
import sys
import tempfile
import types
import typing
from pathlib import Path
from unittest import mock

STORED = Path(__file__).parent / "stored"

MODULES = ("perdure", "perdure.checkpoint_io", "perdure.worker_runtime")
"""Everything in their `__all__` is public."""

DOCUMENTED = (
    "perdure.bin.main.main",
    "perdure.checkpoint_io.api.checkpointer.Checkpointer",
    "perdure.checkpoint_io.checkpointer.Checkpointer",
    "perdure.checkpoint_io.saving.handle.Saving",
    "perdure.checkpoint_io.nvrx_local.LocalCheckpointManager",
    "perdure.launchers.batch_script.LAST",
    "perdure.launchers.batch_script.srun_function",
    "perdure.launchers.nemo_run.FaultTolerancePlugin",
    "perdure.launchers.nemo_run.PreemptionPlugin",
    "perdure.launchers.nemo_run.UnsupportedJob",
    "perdure.worker_runtime.trainers.nvrx.RankMonitorClient",
    "perdure.worker_runtime.trainers.rerun_state_machine.RerunDataIterator",
    "perdure.worker_runtime.trainers.rerun_state_machine.RerunStateMachine",
    "perdure.worker_runtime.trainers.rerun_state_machine.get_rerun_state_machine",
    "perdure.worker_runtime.trainers.rerun_state_machine.initialize_rerun_state_machine",
)

CREATED_BY_PERDURE = {"Round", "Checkpointer", "Saving"}
"""Users receive these objects, and do not call their constructors."""
RUNTIME_ONLY = {"begin", "close", "drop", "end_round"}
"""Methods of `Checkpointer` that only perdure calls."""


def find(name):
    module, _, attribute = name.rpartition(".")
    try:
        return getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError):
        return None


def parameters(name, function):
    """Yield each way in which a parameter may be passed, and whether it may be left out."""
    forms = typing.get_overloads(function) if inspect.isfunction(function) else []
    signatures = [inspect.signature(form).parameters.values() for form in (function, *forms)]
    for index, each in (pair for signature in signatures for pair in enumerate(signature)):
        if each.name == "self":
            continue
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            yield f"position {name} {index}"
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            yield f"keyword {name} {each.name}"
        if each.default is not each.empty:
            yield f"optional {name} {each.name}"


def python_names():
    names = [f"{module}.{name}" for module in MODULES for name in importlib.import_module(module).__all__]
    for name in (*names, *DOCUMENTED):
        found = find(name)
        if found is None:
            continue
        yield f"import {name}"
        if inspect.isfunction(found):
            yield from parameters(name, found)
        elif inspect.isclass(found) and issubclass(found, BaseException):
            yield from (f"base {name} {base.__name__}" for base in found.__mro__ if base.__module__ == "builtins")
        elif inspect.isclass(found):
            yield from members(name, found)


def members(name, kind):
    if kind.__name__ not in CREATED_BY_PERDURE:
        yield from parameters(name, kind)
    for member, value in inspect.getmembers(kind):
        if not member.startswith("_") and not (kind.__name__ == "Checkpointer" and member in RUNTIME_ONLY):
            yield f"member {name}.{member}"
            if inspect.isfunction(value):
                yield from parameters(f"{name}.{member}", value)


def run(*words):
    """Run a command in this process, and return its output."""
    output = io.StringIO()
    with (
        contextlib.redirect_stdout(output),
        contextlib.suppress(SystemExit),
        mock.patch("sys.argv", ["perdure", *words]),
    ):
        find("perdure.bin.main.main")()
    return output.getvalue()


def flags(*command):
    parsers = []
    with mock.patch.object(argparse.ArgumentParser, "print_help", lambda self, file=None: parsers.append(self)):
        run(*command, "--help")
    for action in parsers[0]._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word in action.choices:
                yield f"command {' '.join((*command, word))}"
                yield from flags(*command, word)
        else:
            yield from (" ".join(("flag", *command, flag)) for flag in action.option_strings)


def constants():
    for name, knob in (find("perdure.protocol.settings.KNOBS") or find("perdure.protocol.knobs.KNOBS")).items():
        yield f"setting {name}"
        yield from (f"setting {name} {choice}" for choice in knob.choices if name != "ckpt_format")
    yield from (f"setting {name}" for name in find("perdure.protocol.config.bridge.FIELDS") or ())
    codes = find("perdure.protocol.exit_codes.ExitCode")
    assert issubclass(codes, enum.IntEnum)
    yield from (f"exit {code.value} {code.name}" for code in codes)
    for name, event in (find("perdure.protocol.log_events.catalog.DECLARED") or {}).items():
        yield f"event {name}"
        yield from (f"event {name} {field}" for field in event.__struct_encode_fields__)


def key_paths(value, path):
    if isinstance(value, dict):
        for key, each in value.items():
            inner = f"{path}.{'N' if key.isdigit() else key}"
            yield f"json {inner}"
            yield from key_paths(each, inner)
    elif isinstance(value, list):
        for each in value:
            yield from key_paths(each, path)


def json_keys(sample):
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(sample, f"{folder}/run")
        Path(folder, "run").chmod(0o700)
        shutil.copytree(STORED / "checkpoints" / "format1-782fc1d", f"{folder}/save")
        for name, words in {
            "inspect": ("inspect", f"{folder}/run"),
            "list": ("checkpoints", "list", f"--save={folder}/save"),
            "verify": ("checkpoints", "verify", f"--save={folder}/save"),
            **({"status": ("status", f"{folder}/run")} if find("perdure.bin.status_command.main") else {}),
        }.items():
            text, decoder = run(*words, "--json").strip(), json.JSONDecoder()
            assert text, name
            while text:
                value, end = decoder.raw_decode(text)
                text = text[end:].strip()
                yield from key_paths(value, name)


def events_in_source():
    """Yield the first arguments of the methods `tell` and `line`, with which the first releases logged."""
    root = Path(importlib.import_module("perdure").__file__).parent
    for path in (*root.glob("controller/**/*.py"), *root.glob("bin/*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(func=ast.Attribute(attr="tell" | "line"), args=[ast.Constant(str() as name), *_]):
                    yield name


def logged_events(sample):
    """For a release that did not declare its events, yield those in its source, and their keys in its sample."""
    if find("perdure.protocol.log_events.catalog.DECLARED") is None:
        yield from (f"event {name}" for name in (*events_in_source(), "agent_lost", "node_lost"))  # kinds of faults
        lines = [json.loads(line) for line in Path(sample, "perdure.jsonl").read_text().splitlines()]
        for line in lines:
            yield f"event {line['event']}"
            yield from (f"event {line['event']} {key}" for key in line.keys() - lines[0].keys())


if __name__ == "__main__":
    sample = sys.argv[1] if sys.argv[1:] else STORED / "finished" / "782fc1d"
    sys.modules["nemo_run"] = types.SimpleNamespace(Plugin=object)  # the plugins are pinned without NeMo-Run
    lines = {*python_names(), *flags(), *constants(), *json_keys(sample), *logged_events(sample)}
    print(*sorted(lines), sep="\n")

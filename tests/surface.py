"""Prints the public surface of the installed perdure, one fact per line.

`python -P tests/surface.py --pin` rewrites the pin of the unreleased version. `test_surface.py` fails if the surface
differs from that pin, or lacks a line of the latest release. Setting `RELEASED` to a version freezes its pin.
"""

import argparse
import contextlib
import enum
import inspect
import io
import json
import shutil
import sys
import tempfile
import types
import typing
from importlib import import_module
from pathlib import Path
from unittest import mock

STORED = Path(__file__).parent / "stored"

RELEASED = "0.11.0"
"""The latest release, whose pin never changes."""

FRAMEWORKS = ("huggingface", "lightning", "torchtitan", "megatron", "inprocess")
MODULES = ("perdure", "perdure.checkpoint_io", "perdure.worker_runtime", *(f"perdure.{name}" for name in FRAMEWORKS))
"""Everything in their `__all__` is public."""

DROP_INS = (
    "perdure.integrations.megatron.rerun_state_machine",
    "perdure.integrations.nvrx.fault_tolerance",
    *(f"perdure.inprocess.{name}" for name in ("abort", "finalize", "health_check", "initialize", "rank_assignment")),
)
"""Replacements for modules of other packages. Every class that they define is public."""

DOCUMENTED = (
    "perdure.checkpoint_io.api.checkpointer.Checkpointer",
    "perdure.checkpoint_io.saving.handle.Saving",
    "perdure.inprocess.wrap.CallWrapper",
    "perdure.inprocess.wrap.Wrapper",
    "perdure.integrations.megatron.rerun_state_machine.destroy_rerun_state_machine",
    "perdure.integrations.megatron.rerun_state_machine.get_rerun_state_machine",
    "perdure.integrations.megatron.rerun_state_machine.initialize_rerun_state_machine",
    "perdure.integrations.nvrx.local_checkpoints.LocalCheckpointManager",
    "perdure.megatron.__main__.main",
    "perdure.launchers.batch_script.LAST",
    "perdure.launchers.batch_script.srun_function",
    "perdure.launchers.nemo_run.FaultTolerancePlugin",
    "perdure.launchers.nemo_run.PreemptionPlugin",
    "perdure.launchers.nemo_run.UnsupportedJob",
)

CREATED_BY_PERDURE = {"Round", "Checkpointer", "Saving", "CallWrapper"}
"""Users receive these objects, and do not call their constructors."""
RUNTIME_ONLY = {
    "before_update",
    "begin",
    "close",
    "drop",
    "drop_standbys",
    "end_round",
    "is_scheduled",
    "rescue",
    "stand_by",
    "with_staging",
}
"""Methods of `Checkpointer` that only perdure calls."""


def find(name):
    module, _, attribute = name.rpartition(".")
    try:
        return getattr(import_module(module), attribute)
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
    names = [f"{module}.{name}" for module in MODULES for name in import_module(module).__all__]
    names += [
        f"{module}.{name}"
        for module in DROP_INS
        for name, kind in inspect.getmembers(import_module(module), inspect.isclass)
        if not name.startswith("_") and inspect.getmodule(kind) is import_module(module)
    ]
    for name in (*names, *DOCUMENTED):
        found = find(name)
        if found is None:
            continue
        yield f"import {name}"
        if inspect.isfunction(found):
            yield from parameters(name, found)
        elif inspect.isclass(found) and issubclass(found, BaseException):
            yield from (f"base {name} {base.__name__}" for base in found.__mro__ if base.__module__ == "builtins")
            exported = {each: find(f"perdure.{each}") for each in import_module("perdure").__all__}
            yield from (f"base {name} {each}" for each, base in exported.items() if base in found.__mro__)
        elif isinstance(found, enum.EnumType):
            yield from (f"member {name}.{each.name} {each.value}" for each in found)
        elif inspect.isclass(found):
            yield from members(name, found)


def members(name, kind):
    """Yield a class's parameters and members, except those of built-in bases, which vary by Python version."""
    if kind.__name__ not in CREATED_BY_PERDURE and not issubclass(kind, int):
        yield from parameters(name, kind)
    yield from (f"member {name}.{field}" for field in getattr(kind, "__dataclass_fields__", ()) if field[0] != "_")
    for member, value in inspect.getmembers(kind):
        if issubclass(kind, int) and hasattr(int, member):
            continue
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
        find("perdure.cli.main.main")()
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
    for name, knob in find("perdure.protocol.settings.KNOBS").items():
        yield f"setting {name}"
        yield from (f"setting {name} {choice}" for choice in knob.choices if name != "ckpt_format")
    yield from (f"setting {name}" for name in find("perdure.protocol.config.bridge.FIELDS"))
    codes = find("perdure.protocol.exit_codes.ExitCode")
    assert issubclass(codes, enum.IntEnum)
    yield from (f"exit {code.value} {code.name}" for code in codes)
    for name, event in find("perdure.protocol.log_events.catalog.DECLARED").items():
        yield f"event {name}"
        # `brief` and `timeout` only shape the text, and are no keys in the JSON log.
        keys = [field for field in event.__struct_encode_fields__ if field not in ("brief", "timeout")]
        yield from (f"event {name} {key}" for key in keys)


def metrics(sample):
    attempts = find("perdure.controller.history.reader.HistoryReader")(Path(sample)).read()
    model = find("perdure.controller.model.build.build_model")(attempts, 2e9)
    for family in find("perdure.controller.exporter.metrics.job_metrics")(model):
        name = f"metric {family.name}{'_total' * (family.type == 'counter')}"
        yield f"{name} {family.type}"
        yield from (f"{name} label {label}" for label in family._labelnames)
        labels = (pair for each in family.samples for pair in each.labels.items())
        yield from (f"{name} label {label} {value}" for label, value in labels if label != "perdure_job")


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
            "jobs": ("jobs", f"{folder}/run"),
            "status": ("status", f"{folder}/run"),
        }.items():
            text, decoder = run(*words, "--json").strip(), json.JSONDecoder()
            assert text, name
            while text:
                value, end = decoder.raw_decode(text)
                text = text[end:].strip()
                yield from key_paths(value, name)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    samples = [STORED / "finished" / release for release in ("782fc1d", "328f39a")]
    parser.add_argument("samples", nargs="*", default=samples, help="run directories that this perdure can read")
    parser.add_argument("--pin", action="store_true", help="rewrite the pin of the unreleased version")
    args, version = parser.parse_args(), find("perdure.__version__")
    if args.pin and version == RELEASED:
        parser.error(f"{version} is released, so its pin cannot change: raise perdure.__version__ first")
    # The surface does not depend on these packages, which take long to import.
    sys.modules["nemo_run"] = types.SimpleNamespace(Plugin=object)
    sys.modules["transformers.trainer"] = types.ModuleType("transformers.trainer")
    lines = {*python_names(), *flags(), *constants()}
    for sample in args.samples:
        lines |= {*json_keys(sample), *metrics(sample)}
    write = (STORED / "surface" / f"{version}.txt").write_text if args.pin else sys.stdout.write
    write("".join(f"{line}\n" for line in sorted(lines)))


if __name__ == "__main__":
    main()

"""The frameworks that `--framework` attaches to an unedited script, and the module that runs such a script."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

RUNNER = "perdure.integrations.attach"
"""`python -m RUNNER FRAMEWORK SCRIPT ...` is a rank's command."""

LOOP = "loop"
"""Stands for a framework in a script that calls `perdure.steps` or `perdure.epochs` without a decorator."""

MEGATRON = "megatron"
"""The only framework whose adapter is attached without `--framework`."""

DETECTED = "_PERDURE_FRAMEWORK_DETECTED"
"""A variable that a rank has if perdure expects a call of `pretrain()`. It is OBSERVE if `observe_script` is on."""
OBSERVE = "observe"
UNMODIFIED_ROUNDS = "_PERDURE_UNMODIFIED_ROUNDS"
"""A variable that a rank has in its rounds if `Directive.unmodified_rounds` is not 0."""
MAY_ATTACH = "_PERDURE_MAY_ATTACH"
"""A variable with which a rank without an adapter gets Megatron's if it calls `pretrain()` (`attach/calls.py`)."""


@dataclass(frozen=True, kw_only=True)
class FrameworkSpec:
    """All that perdure knows about a framework without importing its adapter, which is `integrations/<name>/`."""

    name: str
    """The value of `--framework`."""
    title: str
    """The framework's name in messages."""
    modules: tuple[str, ...]
    """The modules that a script imports to train with the framework."""
    source_pattern: str | None = None
    """What a source file, or the name after `-m`, contains if the launcher is to suggest `--framework`."""
    exact_versions: tuple[str, ...] = ()
    """The versions with which the exact level is tested, oldest first."""
    rehearsal_adapters: Mapping[str, str] = field(default_factory=dict[str, str])
    """The class in the adapter's `rehearsal.py` that `perdure rehearse` attaches when a script imports each module."""
    program_module: str | None = None
    """The module that defines the trainer, if users run that module as the program instead of importing it."""
    has_resilient_function: bool = False
    """The adapter makes a function of the framework the round, instead of the whole script.

    Its package then has `enable` and `install_when_imported`. Any other adapter has `attach` in its `script.py`.
    """


_SPECS = (
    FrameworkSpec(
        name=MEGATRON,
        title="Megatron",
        modules=("megatron.bridge.training.pretrain", "megatron.training"),
        rehearsal_adapters={
            "megatron.bridge.training.train": "BridgeRehearsal",
            "megatron.training.training": "MegatronLMRehearsal",
        },
        has_resilient_function=True,
    ),
    FrameworkSpec(
        name="torchtitan",
        title="torchtitan",
        modules=("torchtitan.train",),
        source_pattern=r"^[ \t]*(?:(?:import|from) )?torchtitan\.train",
        exact_versions=("0.2", "0.4", "0.5"),
        rehearsal_adapters={"torchtitan.train": "TitanRehearsal"},
        program_module="torchtitan.train",
    ),
    FrameworkSpec(
        name="lightning",
        title="Lightning",
        modules=("lightning.pytorch", "pytorch_lightning"),
        source_pattern=r"(?s)\A(?=.*?(?:Trainer|LightningCLI)\b).*?^[ \t]*(?:import|from) (?:pytorch_)?lightning\b",
        exact_versions=("2.6",),
        rehearsal_adapters={"lightning.pytorch": "LightningRehearsal", "pytorch_lightning": "LightningRehearsal"},
    ),
    FrameworkSpec(
        name="huggingface",
        title="transformers",
        modules=("transformers.trainer",),
        source_pattern=r"\Atrl\.scripts\.|\b(?:transformers|trl)\.\w*Trainer\b"
        r"|^[ \t]*from (?:\w*transformers|trl)\b[.\w]* import (?:\([^)]*|[^\n]*)Trainer\b",
        exact_versions=("5.6", "5.23", "5.27"),
        rehearsal_adapters={"transformers.trainer": "TrainerRehearsal"},
    ),
    FrameworkSpec(name=LOOP, title="the loop", modules=("perdure.worker_runtime.training.loop.epochs",)),
)

FRAMEWORKS = {spec.name: spec for spec in _SPECS}
"""If a source file matches several frameworks, it counts as a script of the first."""

RECORD = ".perdure-framework-{}.json"
"""The file that lists the framework's own committed checkpoints, for the number of a decorated function's call."""
FIRST_TRAINING = "first-training.json"
"""The file in `save` that identifies a script's first training, once that has ended."""


PYTHON = re.compile(r"(?:.*/)?python[\d.]*t?")
_VALUED = ("-X", "-W", "--check-hash-based-pycs")
"""Python's options whose value is the next word."""


def split_python_command(command: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split a Python command into the interpreter with its options, and the program with its arguments."""
    words = list(command)
    at = 1
    while at < len(words) and words[at].startswith("-") and words[at] not in ("-", "-m", "-c"):
        if joined := re.fullmatch(r"(-[A-VYZabd-ln-z]*)([mc])(.*)", words[at], re.DOTALL):  # such as -um or -mtrain
            words[at : at + 1] = [part for part in (joined[1], f"-{joined[2]}", joined[3]) if part not in ("", "-")]
        else:
            at += 1 + (words[at] in _VALUED)
    return words[:at], words[at:]


def with_runner(framework: str, interpreter: Sequence[str], program: Sequence[str]) -> list[str]:
    """Return the command that runs `program` under the framework's adapter, unless it is the runner already."""
    if list(program[:2]) == ["-m", RUNNER]:
        return [*interpreter, *program]
    return [*interpreter, "-m", RUNNER, framework, *program]


def framework_of(command: Sequence[str]) -> str:
    """Return the framework that a rank's command attaches, or an empty string."""
    return next((name for word, name in pairwise(command) if word == RUNNER), "")


def inexact_version(framework: str, version: str) -> str:
    """Return the reason for the fallback level with this version of a framework, and the versions that avoid it."""
    spec = FRAMEWORKS[framework]
    exact = " or ".join(spec.exact_versions)
    return f"perdure cannot save the state of {spec.title} {version} (use version {exact} for the exact level)"


def way_in(framework: str) -> str:
    """Return what the user has written to attach `framework`, for a message. The loop needs no `--framework`."""
    if framework == LOOP:
        return "perdure's loop"
    return f"--framework {framework}"


def advice_on_lost_adapter(framework: str) -> str:
    """Return the fix for a job whose script trains without the adapter of `framework`."""
    return (
        "perdure reaches no subprocess, and no program whose environment or PYTHONPATH a shell replaces: make the "
        f"trainer the job's command, or start it from a shell with `python -m {RUNNER} {framework} SCRIPT`"
    )


def script_arguments(module: str, arguments: tuple[str, ...]) -> tuple[str, ...]:
    """Return the `sys.argv` with which `python -m module arguments` imports the script's libraries."""
    if module != RUNNER:
        return "-m", *arguments
    words = arguments[1:]
    return (words[0], *words[2:]) if words[:1] in (("-m",), ("-c",)) else words

"""The frameworks that `--framework` attaches to an unedited script, and the module that runs such a script."""

import re
from collections.abc import Sequence
from itertools import pairwise

RUNNER = "perdure.integrations.attach"
"""`python -m RUNNER FRAMEWORK SCRIPT ...` is a rank's command."""

LOOP = "loop"
"""Stands for a framework in a script that calls `perdure.steps` or `perdure.epochs` without a decorator."""
NOT_A_RANK = "cannot save or restart this process"
"""Part of the error of such a call in a job's process whose script perdure does not run."""

FRAMEWORKS = {
    "huggingface": ("transformers.trainer",),
    "lightning": ("lightning.pytorch", "pytorch_lightning"),
    "torchtitan": ("torchtitan.train",),
    "megatron": ("megatron.bridge.training.pretrain", "megatron.training"),
    LOOP: ("perdure.worker_runtime.training.loop.epochs",),
}
"""The modules that a script imports to train with each framework."""

EXACT_VERSIONS = {"transformers": ("5.23", "5.27"), "Lightning": ("2.6",), "torchtitan": ("0.2", "0.4")}
"""The versions of each framework with which the exact level is tested, oldest first."""

REHEARSAL_ADAPTERS = {
    "transformers.trainer": "perdure.integrations.huggingface.rehearsal:TrainerRehearsal",
    "lightning.pytorch": "perdure.integrations.lightning.rehearsal:LightningRehearsal",
    "pytorch_lightning": "perdure.integrations.lightning.rehearsal:LightningRehearsal",
    "torchtitan.train": "perdure.integrations.torchtitan.rehearsal:TitanRehearsal",
    "megatron.bridge.training.train": "perdure.integrations.megatron.rehearsal:BridgeRehearsal",
    "megatron.training.training": "perdure.integrations.megatron.rehearsal:MegatronLMRehearsal",
}
"""The `RehearsalAdapter` that `perdure rehearse` attaches when a script imports each of these modules."""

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
    exact = " or ".join(EXACT_VERSIONS[framework])
    return f"perdure cannot save the state of {framework} {version} (use version {exact} for the exact level)"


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

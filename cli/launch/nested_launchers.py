"""Refuses a command that is itself a launcher and would start the ranks again, and builds the line to use instead.

`deepspeed` is accepted as a node's only process, with an unmodified script. `front_ends.py` has the launchers that
perdure replaces by itself.
"""

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...protocol.config.rules import ConfigurationError, Violation
from .framework_option import has_script_loop
from .invocations import WRAPPERS, find_invocation, shell_line

TORCHRUN = ("torchrun", "ft_launcher", "torch.distributed.run", "torch.distributed.launch")
"""The launchers whose options `perdure run` accepts. They are always refused."""
ALIASES = {
    "deepspeed": ("deepspeed", "ds", "deepspeed.launcher.runner"),
    **{name: (name,) for name in TORCHRUN},
}

SWITCHES = re.compile(
    r"m|module|q|quiet|standalone|no_python|run_path|use_env|virtual_local_rank|no_local_rank|no_ssh(_check)?"
    r"|force_multi|save_pid|bind_cores_to_rank|elastic_training"
)
"""The launchers' options that take no value."""
COUNTS = ("nproc_per_node", "num_gpus", "num_accelerators")
NODES = ("nnodes", "num_nodes")
PLACEMENT = re.compile(
    rf"{'|'.join(COUNTS + NODES)}|m|module|no_python|standalone|use_env|no_local_rank|no_ssh"
    r"|master_(addr|port)|node_rank|rdzv_\w+"
)
"""The options that only describe how the ranks are started."""


class Nested(NamedTuple):
    """A launcher in a rank's command.

    options: Maps the name of each of its options, with underscores, to the words as they were typed.
    program: The command that it gives each rank.
    """

    name: str
    options: dict[str, list[str]]
    program: list[str]

    def value(self, *names: str) -> str:
        words = next((self.options[name] for name in names if name in self.options), [""])
        return words[1] if len(words) > 1 else words[0].partition("=")[2]


def find(command: Sequence[str]) -> Nested | None:
    """Return the launcher that `command` runs, if any."""
    line = shell_line(command)
    if line is not None and not re.search(r"[$`;&|<>*\n]", line):  # the shell's own syntax cannot be rewritten
        with suppress(ValueError):
            command = shlex.split(line)
    invocation = find_invocation(command, ALIASES, WRAPPERS)
    if invocation is None:
        return None
    python = invocation.interpreter or [_python()]
    nested = _parse(invocation.name, invocation.arguments, python[0])
    return nested._replace(program=[*invocation.wrapper, *nested.program])


def _python() -> str:
    """Return this interpreter, by its short name if the shell finds it under that name."""
    first = next((each for each in os.get_exec_path() if os.path.isfile(os.path.join(each, "python"))), "")
    return "python" if first == os.path.dirname(sys.executable) else sys.executable


def _parse(name: str, words: list[str], python: str) -> Nested:
    options: dict[str, list[str]] = {}
    while words and words[0].startswith("-"):
        key = words[0].partition("=")[0].lstrip("-").replace("-", "_")
        size = 1 if "=" in words[0] or not key or SWITCHES.fullmatch(key) else 2
        options[key] = words[:size]
        words = words[size:]
    options.pop("", None)
    start = [] if "no_python" in options else [python, "-m"] if options.keys() & {"m", "module"} else [python]
    return Nested(name, options, [*start, *words])


class Launch(NamedTuple):
    """The command line of perdure around a rank's command.

    words: The words from `run` or `slurm` to the rank's command.
    nproc, nodes: The processes that perdure starts on each node, and the number of nodes.
    gpus: The GPUs of a node, or 0 if that is unknown.
    """

    words: Sequence[str]
    nproc: int
    nodes: int
    gpus: int
    framework: str | None


class LauncherRefused(ConfigurationError):
    """A refusal that ends with the command line to use, which a `Violation` would shorten."""

    def __init__(self, violation: Violation, line: str) -> None:
        super().__init__([violation])
        self.line = line

    def __str__(self) -> str:
        return f"{super().__str__()}\n\n    {self.line}"


def check(command: Sequence[str], launch: Launch, environ: Mapping[str, str]) -> None:
    """Raise LauncherRefused if `command` runs a launcher that cannot be kept."""
    if (nested := find(command)) is None:
        return
    is_repeated = launch.nproc > 1 or (launch.nodes > 1 and "no_ssh" not in nested.options)
    if nested.name in TORCHRUN or is_repeated:
        rule = f"perdure starts the ranks itself, so {nested.name} would start a separate job in each rank"
    elif launch.framework:
        rule = f"--framework cannot reach a script that {nested.name} starts"
    elif has_script_loop(nested.program, environ):
        rule = f"perdure's loop cannot save or restart a script that {nested.name} starts"
    else:
        return
    line, lost = _replacement(nested, launch)
    if nested.name == "deepspeed" and "no_local_rank" not in nested.options:
        lost.append("--local_rank, unless it reads LOCAL_RANK")
    more = f", and give the script the equivalent of {', '.join(lost)}" if lost else ""
    fix = f"remove {nested.name} as in the following line{more}"
    raise LauncherRefused(Violation((), rule, fix, shlex.join(command)), line)


def _replacement(nested: Nested, launch: Launch) -> tuple[str, list[str]]:
    """Return the command line without the launcher, and the launcher's options that it cannot express."""
    words = list(launch.words)
    lost = list[str]()
    nproc = nested.value(*COUNTS)
    if not nproc and launch.nproc == 1 and launch.gpus > 1 and nested.name not in TORCHRUN:
        nproc = str(launch.gpus)
    if nproc not in ("", "1") and (nproc.isdecimal() or words[0] == "run"):
        words = [*_without_nproc(words), "--nproc", nproc]
    for key, typed in nested.options.items():
        if nested.name in TORCHRUN and words[0] == "run" and key not in (*COUNTS, "m", "module", "use_env"):
            words += typed
        elif not PLACEMENT.fullmatch(key) or (key in NODES and nested.value(key) != str(launch.nodes)):
            lost.append(shlex.join(typed))
    return shlex.join(["perdure", *words, "--", *nested.program]), lost


def _without_nproc(words: list[str]) -> list[str]:
    is_option = [re.fullmatch(r"--nproc([-_]per[-_]node)?(=.*)?", word) is not None for word in words]
    is_value = [False, *(found and "=" not in word for found, word in zip(is_option, words, strict=True))]
    return [word for at, word in enumerate(words) if not is_option[at] and not is_value[at]]

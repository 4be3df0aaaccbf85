"""Refuses a command that is itself a launcher and would start the ranks again, and builds the line to use instead.

`accelerate launch`, `deepspeed` and `trl` are accepted where ranks are started only once: as a node's only process, or
if the launcher runs its script as one child, which inherits the rank's variables.
"""

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ...protocol.config.rules import ConfigurationError, Violation
from .framework_option import PYTHON, has_script_loop

TORCHRUN = ("torchrun", "ft_launcher", "torch.distributed.run", "torch.distributed.launch")
"""The launchers whose options `perdure run` accepts. They are always refused."""
ALIASES = {
    "accelerate": (
        "accelerate launch",
        "accelerate-launch",
        "accelerate.commands.launch",
        "accelerate.commands.accelerate_cli launch",
    ),
    "deepspeed": ("deepspeed", "ds", "deepspeed.launcher.runner"),
    "trl": ("trl", "trl.cli", "trl.cli.main"),
    **{name: (name,) for name in TORCHRUN},
}
WRAPPERS = ("env", "numactl", "taskset", "nice", "nohup", "time", "stdbuf", "uv")
"""Programs that run the rest of their command line."""
TRL_SCRIPTS = ("sft", "dpo", "grpo", "kto", "reward", "rloo", "distillation")

SWITCHES = re.compile(
    r"m|module|q|quiet|standalone|no_python|run_path|use_env|virtual_local_rank|cpu|multi_gpu|tpu|debug|same_network"
    r"|use_\w+|dynamo_use_\w+|enable_cpu_affinity|(no_)?tpu_cluster|downcast_bf16|no_local_rank|no_ssh(_check)?"
    r"|force_multi|save_pid|bind_cores_to_rank|elastic_training"
)
"""The launchers' options that take no value."""
COUNTS = ("nproc_per_node", "num_gpus", "num_accelerators", "num_processes")
NODES = ("nnodes", "num_machines", "num_nodes")
PLACEMENT = re.compile(
    rf"{'|'.join(COUNTS + NODES)}|m|module|no_python|standalone|multi_gpu|same_network|use_env|no_local_rank|no_ssh"
    r"|(master|main_process)_(addr|ip|port)|(node|machine)_rank|rdzv_\w+"
)
"""The options that only describe how the ranks are started."""
VARIABLES = {
    "mixed_precision": "ACCELERATE_MIXED_PRECISION",
    "cpu": "ACCELERATE_USE_CPU",
    "gpu_ids": "CUDA_VISIBLE_DEVICES",
}
"""The options that `accelerate launch` only passes on as variables."""
DISTRIBUTED = ("multi_gpu", "use_deepspeed", "use_fsdp", "use_megatron_lm")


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

    def count(self, *names: str) -> int:
        return int(text) if (text := self.value(*names)).isdecimal() else 0


def find(command: Sequence[str]) -> Nested | None:
    """Return the launcher that `command` runs, if any."""
    words = list(command)
    python = ""
    wrapper = list[str]()
    if len(words) == 3 and re.fullmatch(r"(.*/)?(ba|da|k|z)?sh -l?c", " ".join(words[:2])):
        with suppress(ValueError):  # a line with the shell's own syntax cannot be rewritten
            words = words if re.search(r"[$`;&|<>*\n]", words[2]) else shlex.split(words[2])
    if words and os.path.basename(words[0]) in WRAPPERS:
        starts = {alias.split()[0] for aliases in ALIASES.values() for alias in aliases}
        found = (at for at, word in enumerate(words) if PYTHON.fullmatch(word) or os.path.basename(word) in starts)
        at = next(found, 0)
        wrapper = words[:at]
        words = words[at:]
    if words and PYTHON.fullmatch(words[0]):
        python = words.pop(0)
        while words and words[0].startswith("-") and words.pop(0) != "-m":
            pass
    words[:1] = map(os.path.basename, words[:1])
    for name, aliases in ALIASES.items():
        for start in (alias.split() for alias in aliases):
            if words[: len(start)] == start and (nested := _parse(name, words[len(start) :], python or _python())):
                return nested._replace(program=[*wrapper, *nested.program])
    return None


def _python() -> str:
    """Return this interpreter, by its short name if the shell finds it under that name."""
    first = next((each for each in os.get_exec_path() if os.path.isfile(os.path.join(each, "python"))), "")
    return "python" if first == os.path.dirname(sys.executable) else sys.executable


def _parse(name: str, words: list[str], python: str) -> Nested | None:
    options: dict[str, list[str]] = {}
    rest: list[str] = []
    if name == "trl" and (not words or words[0] not in TRL_SCRIPTS):
        return None
    while words and (name == "trl" or words[0].startswith("-")):
        key = words[0].partition("=")[0].lstrip("-").replace("-", "_")
        is_own = PLACEMENT.fullmatch(key) or key in ("accelerate_config", "config_file", *VARIABLES, *DISTRIBUTED)
        if name == "trl" and not (is_own and words[0].startswith("--")):
            rest.append(words.pop(0))
            continue
        size = 1 if "=" in words[0] or not key or SWITCHES.fullmatch(key) else 2
        options[key] = words[:size]
        words = words[size:]
    options.pop("", None)
    if name == "trl":
        return Nested(name, options, [python, "-m", f"trl.scripts.{rest[0]}", *rest[1:]])
    start = [] if "no_python" in options else [python, "-m"] if options.keys() & {"m", "module"} else [python]
    return Nested(name, options, [*start, *words])


def _accelerate_config(nested: Nested, environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the path and the text of the configuration that `accelerate launch` would read, or empty strings."""
    home = environ.get("HF_HOME") or os.path.join(environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    path = nested.value("config_file") or os.path.expanduser(f"{home}/accelerate/default_config.yaml")
    with suppress(OSError):
        return path, Path(path).read_text(errors="replace")
    return "", ""


def _starts_ranks(nested: Nested, config: str, gpus: int) -> bool:
    """Whether the launcher starts a job of its own, instead of one child."""
    if nested.name != "accelerate":
        return True
    if "cpu" in nested.options:
        return "mpirun_hostfile" in nested.options
    if nested.options.keys() & DISTRIBUTED or nested.count("num_processes") > 1:
        return True
    if kind := re.search(r"distributed_type\W+(\w+)", config):
        return kind[1] not in ("NO", "MULTI_CPU") or "mpirun_hostfile" in config
    return gpus > 1 and nested.count("num_processes") != 1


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
    path, config = _accelerate_config(nested, environ) if nested.name in ("accelerate", "trl") else ("", "")
    machines = re.search(r"num_machines\W+(\d+)", config)
    joins_nodes = "no_ssh" in nested.options or (nested.name != "deepspeed" and nested.value(*NODES) not in ("", "1"))
    is_repeated = launch.nproc > 1 or (launch.nodes > 1 and not (joins_nodes or (machines and machines[1] != "1")))
    if nested.name in TORCHRUN or (is_repeated and _starts_ranks(nested, config, launch.gpus)):
        rule = f"perdure starts the ranks itself, so {nested.name} would start a separate job in each rank"
    elif launch.framework:
        rule = f"--framework cannot reach a script that {nested.name} starts"
    elif has_script_loop(nested.program, environ):
        rule = f"perdure's loop cannot save or restart a script that {nested.name} starts"
    else:
        return
    line, lost = _replacement(nested, launch, config)
    lost += [f"the settings in {path}"] if path and "config_file" not in nested.options else []
    if nested.name == "deepspeed" and "no_local_rank" not in nested.options:
        lost.append("--local_rank, unless it reads LOCAL_RANK")
    more = f", and give the script the equivalent of {', '.join(lost)}" if lost else ""
    fix = f"remove {nested.name} as in the following line{more}"
    raise LauncherRefused(Violation((), rule, fix, shlex.join(command)), line)


def _replacement(nested: Nested, launch: Launch, config: str) -> tuple[str, list[str]]:
    """Return the command line without the launcher, and the launcher's options that it cannot express."""
    words = list(launch.words)
    lost = list[str]()
    variables = list[str]()
    configured = re.search(r"num_processes\W+(\d+)", config)
    total = nested.count("num_processes") or (int(configured[1]) if configured else 0)
    nproc = str(total // (nested.count(*NODES) or launch.nodes) or "") or nested.value(*COUNTS)
    if not nproc and launch.nproc == 1 and launch.gpus > 1 and nested.name not in TORCHRUN:
        nproc = str(launch.gpus)
    if nproc not in ("", "1") and (nproc.isdecimal() or words[0] == "run"):
        words = [*_without_nproc(words), "--nproc", nproc]
    if nested.name == "trl" and not launch.framework:
        words += ["--framework", "huggingface"]
    for key, typed in nested.options.items():
        if nested.name in TORCHRUN and words[0] == "run" and key not in (*COUNTS, "m", "module", "use_env"):
            words += typed
        elif key in VARIABLES and nested.value(key) != "all":
            variables.append(f"{VARIABLES[key]}={shlex.quote(nested.value(key) or 'true')}")
        elif not PLACEMENT.fullmatch(key) or (key in NODES and nested.value(key) != str(launch.nodes)):
            lost.append(shlex.join(typed))
    return " ".join([*variables, shlex.join(["perdure", *words, "--", *nested.program])]), lost


def _without_nproc(words: list[str]) -> list[str]:
    is_option = [re.fullmatch(r"--nproc([-_]per[-_]node)?(=.*)?", word) is not None for word in words]
    is_value = [False, *(found and "=" not in word for found, word in zip(is_option, words, strict=True))]
    return [word for at, word in enumerate(words) if not is_option[at] and not is_value[at]]

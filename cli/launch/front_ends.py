"""Starts the ranks in place of a front end: `accelerate launch`, or the command of a fine-tuning library.

A front end computes a command and its variables, and then starts ranks that perdure could not reach. So each agent
gives it a dry run (`integrations/attach/dry_run.py`), and starts the recorded command itself. perdure's own options
take precedence over the front end's numbers of ranks and nodes.

A front end stays a node's only process if its script is unmodified, because perdure then needs no access to the ranks.
"""

import argparse
import copy
import json
import os
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from ...integrations.attach import dry_run
from ...integrations.attach.dry_run import Placement, RecordedLaunch
from ...protocol.frameworks import PYTHON
from .. import early_signals
from . import framework_option, torchrun_options
from .invocations import ACTIVATORS, WRAPPERS, Invocation, find_in_shell_line, find_invocation, shell_line
from .launcher import AgentIdentity, find_place, in_slurm_step
from .peer_options import read_variables, refusal
from .recognition import calls_loop, calls_resilient, names_pretrain, uses_accelerate


def _spellings(programs: str, subcommands: str) -> list[str]:
    return [f"{program} {subcommand}" for program in programs.split() for subcommand in subcommands.split()]


FRONT_ENDS = {
    "accelerate": [
        *_spellings("accelerate accelerate.commands.accelerate_cli", "launch"),
        "accelerate-launch",
        "accelerate.commands.launch",
    ],
    "TRL": _spellings("trl trl.cli trl.cli.main", "sft dpo grpo kto reward rloo distillation"),
    "LLaMA-Factory": _spellings("llamafactory-cli lmf llamafactory.cli", "train"),
    "ms-swift": _spellings("swift swift.cli.main", "sft pt rlhf"),
    "axolotl": _spellings("axolotl axolotl.cli.main", "train"),
}
"""The first words of the commands with which each front end trains."""

DRY_RUN_S = 900.0
"""The time limit of a dry run. Its imports can take minutes when all nodes read them from one file server."""


def find(command: Sequence[str]) -> Invocation | None:
    """Return the front end with which `command` starts one training, if any."""
    if shell_line(command) is None:
        front_end = find_invocation(command, FRONT_ENDS, (*WRAPPERS, *ACTIVATORS))
    else:
        front_end = find_in_shell_line(command, FRONT_ENDS)
    if front_end is None:
        return None
    if front_end.name == "axolotl" and any(word.startswith(("--sweep", "--cloud")) for word in front_end.arguments):
        return None
    return front_end


def is_protected(front_end: Invocation, framework: str | None, environ: Mapping[str, str]) -> bool:
    """Whether the script needs perdure's runtime, which only the processes that perdure starts can have."""
    if framework:
        return True
    words = [word.replace("--module", "-m") for word in front_end.arguments]
    if any(names_pretrain([word], Path.cwd(), environ) for word in words if word.endswith(".py")):
        return True
    return calls_resilient(words, Path.cwd(), environ) or calls_loop(words, Path.cwd(), environ)


def apply(args: argparse.Namespace, environ: MutableMapping[str, str]) -> tuple[list[str] | None, list[str]]:
    """Replace a front end in the command of `perdure run`. Set its variables, and the options that the user left out.

    Returns:
        Each rank's command, or None if the user's command stays, and the lines to print.

    Raises:
        ConfigurationError: If the front end fails.
    """
    command = torchrun_options.command_of(args, environ)
    front_end = find(command)
    if front_end is None:
        return None, unapplied_configuration(command, args.framework, environ)
    nproc, agents = _requested_size(args, environ)
    place = find_place(environ, args.job, agents)
    needs_runtime = args.plain is False or (not args.plain and is_protected(front_end, args.framework, environ))
    notes: list[str] = []
    if not needs_runtime and not args.plain and front_end.name != "accelerate":
        notes.append(framework_option.recommendation("huggingface"))
    if not needs_runtime and "$" in (shell_line(command) or ""):  # the line may read each rank's own variables
        return None, notes
    may_stay = not needs_runtime and nproc in (None, 1)
    if may_stay and place.agents == 1:
        return None, notes
    launch = record(front_end, environ, needs_runtime=needs_runtime)
    if launch.command is None:
        return None, notes
    if may_stay and _nodes(launch.placement) > 1:
        return None, notes
    command = take_over(front_end, launch, environ)
    has_own_nodes = agents is not None or place.agents > 1 or in_slurm_step(environ)
    if not has_own_nodes and _nodes(launch.placement) > 1:
        _adopt_nodes(args, launch.placement)
        place = find_place(environ, args.job, _nodes(launch.placement))
    if nproc is None:
        nproc = max(ranks_per_node(launch.placement) // place.tasks_on_node, 1)
        args.nproc = nproc
    return command, [*notes, _describe(front_end, launch.placement, nproc, place)]


def take_over(front_end: Invocation, launch: RecordedLaunch, environ: MutableMapping[str, str]) -> list[str]:
    """Set the recorded variables, and return each rank's command. The variables replace a shell or an activator."""
    assert launch.command is not None
    wrapper = front_end.wrapper
    if wrapper and os.path.basename(wrapper[0]) in ACTIVATORS:
        wrapper = []
    if wrapper and front_end.shell is None:  # the wrapper sets its own variables again
        environ.update(launch.variables.items() - launch.inherited.items())
    else:
        environ.update(launch.variables)
    program, *arguments = launch.command
    if "uv" in map(os.path.basename, wrapper) and PYTHON.fullmatch(program):
        program = "python"  # `uv run --with` has deleted the environment of the dry run
    return [*wrapper, program, *arguments]


def _requested_size(args: argparse.Namespace, environ: Mapping[str, str]) -> tuple[int | None, int | None]:
    """Return the ranks of each agent and the number of agents, as far as options or `PET_*` variables give them."""
    given = copy.copy(args)
    read_variables(given, environ, torchrun_options.OPTIONS)
    if given.nproc is None:
        given.nproc = given.nproc_per_node
    if given.agents is None and given.standalone:
        given.agents = 1
    if given.agents is None and given.nnodes:
        given.agents = given.nnodes[1]
    return given.nproc, given.agents


def ranks_per_node(placement: Placement) -> int:
    """Return the number of ranks on each node. A front end that counts GPUs asks for 0 on a node without any."""
    try:
        return max(torchrun_options.ranks(placement.nproc_per_node), 1)
    except argparse.ArgumentTypeError as error:
        raise refusal("the launcher's --nproc_per_node", str(error), "correct its number of processes") from None


def _node_range(placement: Placement) -> tuple[int, int]:
    try:
        return torchrun_options.node_range(placement.nnodes)
    except argparse.ArgumentTypeError as error:
        raise refusal("the launcher's --nnodes", str(error), "correct its number of machines") from None


def _nodes(placement: Placement) -> int:
    return _node_range(placement)[1]


def _adopt_nodes(args: argparse.Namespace, placement: Placement) -> None:
    args.nnodes = _node_range(placement)
    args.rdzv_backend = args.rdzv_backend or placement.rdzv_backend
    if args.node_rank is None and args.rdzv_backend != "c10d":  # with c10d, all nodes may have the default of 0
        args.node_rank = placement.node_rank
    if not args.rdzv_endpoint and not args.master_addr:
        args.rdzv_endpoint = placement.rdzv_endpoint


def _describe(front_end: Invocation, placement: Placement, nproc: int, place: AgentIdentity) -> str:
    started = nproc * place.agents
    planned = ranks_per_node(placement) * _nodes(placement)
    text = f"starting the ranks in place of {front_end.name}, with its settings: {started} in all"
    if started != planned:
        text += f" instead of its {planned}, because --nproc and the job's nodes take precedence"
    return text


def record(front_end: Invocation, environ: Mapping[str, str], *, needs_runtime: bool) -> RecordedLaunch:
    """Give the front end a dry run, and return what it would start. Raises ConfigurationError if it fails."""
    given = shlex.join(front_end.program)
    with tempfile.TemporaryDirectory(prefix="perdure-") as directory:
        result = Path(directory, "launch.json")
        python = _interpreter(front_end, environ)
        recorder = [*python, "-m", dry_run.__name__, str(result)]
        if front_end.shell is None:
            command = [*front_end.wrapper, *recorder, *front_end.program]
        else:
            command = [*front_end.shell, *recorder]
        try:
            code = _run(command, environ)
        except OSError as error:
            raise refusal(given, f"the command cannot start: {error}", "correct it, or PATH") from None
        except subprocess.TimeoutExpired:
            rule = f"{front_end.name} has not tried to start its ranks within {DRY_RUN_S:g} s"
            raise refusal(given, rule, "check that the command works without perdure") from None
        if not result.exists():
            if not needs_runtime:
                return RecordedLaunch()
            rule = f"`{shlex.join(python)}` cannot run perdure"
            raise refusal(given, rule, f"install perdure in the environment of {front_end.name}")
        if content := result.read_bytes():
            return msgspec.convert(json.loads(content), RecordedLaunch)
    rule = f"{front_end.name} has exited with code {code} before it started any rank"
    raise refusal(given, rule, "correct the error that it has printed above")


def _interpreter(front_end: Invocation, environ: Mapping[str, str]) -> list[str]:
    if front_end.interpreter:
        return front_end.interpreter
    script = front_end.program[0]
    changes_path = any(word == "run" or word.startswith("PATH=") for word in front_end.wrapper)
    if (changes_path or front_end.shell) and "/" not in script:
        return ["python"]
    if words := framework_option.with_interpreter([script], environ):
        return words[:-1]
    return ["python"]  # a shim, such as those of pyenv


def _run(command: list[str], environ: Mapping[str, str]) -> int:
    """Run a command with its output on stderr, and leave none of its processes behind."""
    with subprocess.Popen(command, env=environ, stdin=subprocess.DEVNULL, stdout=2, start_new_session=True) as process:

        def kill() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        early_signals.before_end.add(kill)
        try:
            return process.wait(DRY_RUN_S)
        finally:
            early_signals.before_end.discard(kill)
            kill()


def unapplied_configuration(command: Sequence[str], framework: str | None, environ: Mapping[str, str]) -> list[str]:
    """Return a line if the script uses accelerate without `accelerate launch`, and `accelerate config` has a file."""
    home = environ.get("HF_HOME") or os.path.join(environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    path = os.path.expanduser(f"{home}/accelerate/default_config.yaml")
    if not os.path.isfile(path):
        return []
    if framework != "huggingface" and not uses_accelerate(command, Path.cwd(), environ):
        return []
    return [f"{path} is not applied; to train with its settings, write `accelerate launch` instead of `python`"]


def check_batch_job(args: argparse.Namespace, command: list[str], environ: Mapping[str, str]) -> list[str]:
    """Return the lines that `perdure slurm` prints. It makes no dry run, because a login node lacks the job's GPUs.

    Raises:
        ConfigurationError: If the default of one rank per node would replace the front end's number.
    """
    front_end = find(command)
    if front_end is None:
        return unapplied_configuration(command, args.framework, environ)
    has_nproc = any(word.startswith("--nproc") for word in args.own_words)
    if has_nproc or not is_protected(front_end, args.framework, environ):
        return []
    rule = f"the batch script sets the number of ranks, and not {front_end.name}"
    if front_end.name in ("accelerate", "TRL") and args.framework:
        raise refusal(shlex.join(command), rule, "give the ranks of each node with --nproc")
    return [f"{rule}: without --nproc, each task has one rank"]

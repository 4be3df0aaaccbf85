"""Runs a front end, such as `accelerate launch`, up to the point where it would start its ranks, and records that call.

    python -m perdure.integrations.attach.dry_run RESULT (SCRIPT | -m MODULE) [ARGUMENT ...]

The front end reads its own options and files, and computes its own variables, so perdure has to know none of them. It
imports torch for that, which is why this is a process of its own. `cli/launch/front_ends.py` starts it.

A front end launches in one of three ways: it calls torchrun's `run`, it starts a child, or it calls `os.exec*`. If the
new program is torchrun or `accelerate launch`, the dry run continues with that program in this process.
"""

import argparse
import inspect
import json
import os
import shutil
import sys
import sysconfig
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import msgspec

from ...protocol.patching.patches import PERMANENT, Call
from .program import Program
from .torchrun_commands import parse_torchrun, rank_command

LAUNCHING_MODULES = (
    "axolotl.cli.",
    "llamafactory.cli",
    "llamafactory.launcher",
    "llamafactory.v1.launcher",
    "swift.cli.",
    "trl.cli",
)
"""Prefixes of the modules whose child is the training. Other modules start tools, such as nvidia-smi."""

TRAINING_FUNCTIONS = {"llamafactory.train.tuner": "run_exp", "axolotl.cli.train": "do_cli"}
"""The functions that front ends call to train in their own process, by module."""

RANK_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
"""The variables that perdure sets in each round."""


class Placement(msgspec.Struct, frozen=True):
    """Where a front end would start its ranks, as the values of torchrun's options."""

    nproc_per_node: str = "1"
    nnodes: str = "1"
    node_rank: int = 0
    rdzv_backend: str | None = None
    rdzv_endpoint: str | None = None


class RecordedLaunch(msgspec.Struct, frozen=True):
    """What a front end would start.

    command: Each rank's command, or None if the front end trains in its own process.
    variables: Each rank's environment.
    inherited: The environment with which the front end has started.
    """

    command: list[str] | None = None
    variables: dict[str, str] = {}
    placement: Placement = Placement()
    inherited: dict[str, str] = {}


class _Recorder:
    """Intercepts the launch, writes it to a file, and ends the process."""

    def __init__(self, result: Path) -> None:
        self._result = result
        self._inherited = dict(os.environ)

    def install(self) -> None:
        sys.addaudithook(self._audit)
        PERMANENT.when_imported("torch.distributed.run", self._patch_torchrun)
        PERMANENT.when_imported("accelerate.utils", self._patch_accelerate)
        PERMANENT.when_imported("torch.optim", self._patch_optimizers)
        for name in TRAINING_FUNCTIONS:
            PERMANENT.when_imported(name, self._patch_training)

    def _patch_torchrun(self, module: ModuleType) -> None:
        PERMANENT.intercept(module, "run", lambda call: self._record_torchrun(call.get(0, "args")))

    def _patch_accelerate(self, module: ModuleType) -> None:
        # The job's controller may already listen on accelerate's port.
        PERMANENT.replace(module.launch, "is_port_in_use", _is_never_in_use)
        PERMANENT.intercept(module, "prepare_deepspeed_cmd_env", _replace_ssh)
        PERMANENT.wrap(module, "prepare_simple_launcher_cmd_env", self._record_simple_launcher)

    def _patch_training(self, module: ModuleType) -> None:
        function = TRAINING_FUNCTIONS[module.__name__]
        if hasattr(module, function):
            PERMANENT.before(module, function, self._record_own_training)

    def _patch_optimizers(self, module: ModuleType) -> None:
        """Make sure that a dry run never trains, even if the front end calls none of `TRAINING_FUNCTIONS`."""
        PERMANENT.before(module.Optimizer, "__init__", self._record_own_training)

    def _record_simple_launcher(self, prepare: Any, options: argparse.Namespace, *more: Any, **named: Any) -> NoReturn:
        """Record accelerate's single child, or its ranks on CPUs, which it leaves to mpirun."""
        placement = Placement()
        if options.cpu or options.use_cpu or options.mpirun_hostfile:
            options.mpirun_hostfile = None
            placement = Placement(
                nproc_per_node=str(options.num_processes // options.num_machines),
                nnodes=str(options.num_machines),
                node_rank=int(options.machine_rank or 0),
                rdzv_endpoint=f"{options.main_process_ip}:{options.main_process_port}",
            )
        command, environ = prepare(options, *more, **named)
        os.environ.update(environ)
        self._record(command, placement)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("subprocess.Popen", "os.exec") or not _calling_module().startswith(LAUNCHING_MODULES):
            return
        command = [os.fsdecode(word) for word in arguments[1]]
        environ = arguments[-1]
        if environ is not None:
            os.environ.update(environ)
        if options := parse_torchrun(command):
            self._record_torchrun(options)
        if os.path.basename(command[0]) == "accelerate":
            sys.argv = command[1:]
            sys.exit(import_module("accelerate.commands.launch").main())
        self._record(command, Placement())

    def _record_torchrun(self, options: argparse.Namespace) -> NoReturn:
        placement = Placement(
            nproc_per_node=str(options.nproc_per_node),
            nnodes=str(options.nnodes),
            node_rank=options.node_rank,
            rdzv_backend=options.rdzv_backend,
            rdzv_endpoint=options.rdzv_endpoint or f"{options.master_addr}:{options.master_port or 29500}",
        )
        self._record(rank_command(options), placement)

    def _record(self, command: list[str], placement: Placement) -> NoReturn:
        variables = {name: value for name, value in os.environ.items() if name not in RANK_VARIABLES}
        self._exit_with(RecordedLaunch(command, variables, placement, self._inherited))

    def _record_own_training(self) -> NoReturn:
        self._exit_with(RecordedLaunch())

    def _exit_with(self, launch: RecordedLaunch) -> NoReturn:
        self._result.write_bytes(json.dumps(msgspec.to_builtins(launch)).encode())  # a value may not be UTF-8
        sys.stdout.flush()
        os._exit(0)  # the front end could catch an exception, or delete files that the ranks need


def _is_never_in_use(port: int | None = None) -> bool:
    return False


def _replace_ssh(call: Call) -> None:
    """Make accelerate use torchrun for DeepSpeed on several machines. Its default logs in to the other machines."""
    options = call.get(0, "args")
    options.deepspeed_multinode_launcher = "standard"
    options.machine_rank = options.machine_rank or 0


def _calling_module() -> str:
    """Return the name of the module that is starting a program."""
    frame = inspect.currentframe()
    while frame is not None:
        name = getattr(frame.f_globals.get("__spec__"), "name", "")
        if frame.f_globals is not globals() and name not in ("subprocess", "psutil", "os"):
            return name
        frame = frame.f_back
    return ""


def _find_script(name: str) -> str:
    """Return the path of a console script. This interpreter's own comes first, because PATH may have a shell's shim."""
    path = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name) or name
    if not os.path.isfile(path):
        sys.exit(f"{name}: command not found")
    return path


def main() -> None:
    result = Path(sys.argv[1])
    result.touch()  # shows that this interpreter has perdure
    first, *arguments = sys.argv[2:]
    if first != "-m":
        first = _find_script(first)
    program = Program([first, *arguments])
    _Recorder(result).install()
    program.run()


if __name__ == "__main__":
    main()

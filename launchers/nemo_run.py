"""NeMo-Run plugins that mirror Megatron Bridge's, but launch the job with perdure instead of ft_launcher.

```python
from perdure.launchers.nemo_run import FaultTolerancePlugin, PreemptionPlugin

run.run(task, executor=executor, plugins=[FaultTolerancePlugin(), PreemptionPlugin()])
```

In NeMo-Run's batch script, srun kills all tasks when one fails, and the job is requeued regardless of its exit code.
The plugins therefore replace srun with a shell function that behaves like perdure's own batch script.

A script of Megatron Bridge is started through `python -m perdure.megatron`, which turns on Bridge's fault tolerance and
signal handler in the script's configuration. Bridge's own plugins append Hydra overrides for that, which fail on a
recipe without an `ft` block, and on a script with only argparse options. So these plugins pass them in a variable
(`integrations/megatron/overrides.py`). Any other script is started as it is.
"""
# NeMo-Run is not installed everywhere, and has no types for much of what is used here.
# pyright: reportMissingImports=false, reportMissingTypeStubs=false, reportUntypedBaseClass=false
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false
# pyright: reportUnknownParameterType=false, reportAttributeAccessIssue=false

import math
import os
import re
import shlex
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nemo_run as run

from ..protocol.control.script_requests import PLUGIN_OVERRIDES
from ..protocol.errors import PerdureError
from ..protocol.settings import KNOBS, Settings
from .batch_script import LAST, srun_function

PYTHON = re.compile(r"(\S*/)?python[\d.]*")
ADAPTER = "perdure.megatron"
BRIDGE_IMPORT = re.compile(rb"^[ \t]*(from|import)[ \t]+megatron\.bridge\.training\b", re.MULTILINE)


class UnsupportedJob(PerdureError, ValueError):
    """perdure cannot run this NeMo-Run job. The message gives the reason and the fix."""


@dataclass(kw_only=True)
class FaultTolerancePlugin(run.Plugin):
    """Run a NeMo-Run task on Slurm under perdure, instead of torchrun or ft_launcher.

    Args:
        enable_ft_package: If False, leave the task unchanged.
        calc_ft_timeouts: Learn section and heartbeat timeouts from measured durations.
        num_in_job_restarts: Maximum number of restarts in a row without training progress.
        num_job_retries_on_failure: Maximum number of requeues in a row without training progress.
        initial_rank_heartbeat_timeout: Seconds to wait for a rank's first heartbeat.
        rank_heartbeat_timeout: Maximum seconds between two heartbeats of a rank.
        script_args_converter_fn: Returns the script's extra arguments. It receives this plugin, which has the
            attributes that Megatron Bridge passes. By default, a script gets none, and perdure sets
            `ft.enable_ft_package` and `ft.calc_ft_timeouts` in the configuration of a script of Bridge.
        bridge: Whether the task is a script of Megatron Bridge. By default, it is one if its file can be read and
            imports `megatron.bridge.training`.

    Raises:
        UnsupportedJob: From `setup`, if the executor is not a `SlurmExecutor`, or is grouped or heterogeneous.

    Example:
        >>> run.run(task, executor=executor, plugins=[FaultTolerancePlugin(num_in_job_restarts=5)])
    """

    enable_ft_package: bool = True
    calc_ft_timeouts: bool = True
    num_in_job_restarts: int = 3
    num_job_retries_on_failure: int = 2
    initial_rank_heartbeat_timeout: int = 1800
    rank_heartbeat_timeout: int = 300
    script_args_converter_fn: Callable[[Any], list[str]] | None = None
    bridge: bool | None = None

    def setup(self, task: "run.Partial | run.Script", executor: "run.Executor") -> None:
        if not self.enable_ft_package:
            return
        check_executor(executor)
        export_settings(
            executor,
            calc_ft_timeouts=self.calc_ft_timeouts,
            num_in_job_restarts=self.num_in_job_restarts,
            num_job_retries_on_failure=self.num_job_retries_on_failure,
            initial_rank_heartbeat_timeout=self.initial_rank_heartbeat_timeout,
            rank_heartbeat_timeout=self.rank_heartbeat_timeout,
        )
        overrides = {"ft.enable_ft_package": self.enable_ft_package, "ft.calc_ft_timeouts": self.calc_ft_timeouts}
        configure_script(task, executor, self, overrides)
        run_under_perdure(task, executor)


@dataclass(kw_only=True)
class PreemptionPlugin(run.Plugin):
    """Save a checkpoint, exit and requeue the job before its time limit or when it is preempted.

    This plugin also runs the task under perdure, with or without `FaultTolerancePlugin`.

    Args:
        preempt_time: Seconds before the time limit at which the job starts to save and exit. By default, that is 60,
            or more if the job's checkpoints may need it.
        enable_exit_handler: If False, perdure does not handle the preemption signal in ranks. Use this for scripts that
            handle it themselves.
        enable_exit_handler_for_data_loader: If False, the signal kills DataLoader workers, so their ranks fail before
            saving. Unlike in Megatron Bridge, the default is therefore True.
        script_args_converter_fn: See `FaultTolerancePlugin`. By default, perdure sets `train.exit_signal_handler` and
            `train.exit_signal_handler_for_dataloader` in the configuration of a script of Bridge.
        bridge: See `FaultTolerancePlugin`.

    Raises:
        UnsupportedJob: From `setup`, as in `FaultTolerancePlugin`.

    Example:
        >>> run.run(task, executor=executor, plugins=[PreemptionPlugin(preempt_time=120)])
    """

    preempt_time: int | None = None
    enable_exit_handler: bool = True
    enable_exit_handler_for_data_loader: bool = True
    script_args_converter_fn: Callable[[Any], list[str]] | None = None
    bridge: bool | None = None

    def setup(self, task: "run.Partial | run.Script", executor: "run.Executor") -> None:
        check_executor(executor)
        notice_s = math.ceil(Settings().preempt_time)
        if self.preempt_time is not None:
            notice_s = self.preempt_time
            export_settings(executor, preempt_time=self.preempt_time)
        executor.signal = f"B:USR1@{notice_s}"
        export_settings(executor, exit_signal_handler=self.enable_exit_handler)
        overrides: dict[str, bool] = {}
        if self.enable_exit_handler:
            export_settings(executor, exit_signal_handler_for_dataloader=self.enable_exit_handler_for_data_loader)
            overrides["train.exit_signal_handler"] = True
            overrides["train.exit_signal_handler_for_dataloader"] = self.enable_exit_handler_for_data_loader
        configure_script(task, executor, self, overrides)
        run_under_perdure(task, executor)


def export_settings(executor: "run.Executor", **values: int) -> None:
    executor.env_vars.update({KNOBS[name].variable: str(value).lower() for name, value in values.items()})


def as_words(overrides: dict[str, bool]) -> list[str]:
    return [f"{path}={str(value).lower()}" for path, value in overrides.items()]


def export_overrides(executor: "run.Executor", overrides: dict[str, bool]) -> None:
    """Add `overrides` to those of the other plugin. NeMo-Run exports a value without quotes."""
    earlier = executor.env_vars.get(PLUGIN_OVERRIDES, "").split(",")
    words = [word for word in earlier if word and word.partition("=")[0] not in overrides]
    words += as_words(overrides)
    executor.env_vars[PLUGIN_OVERRIDES] = ",".join(sorted(words))


def configure_script(
    task: "run.Partial | run.Script", executor: "run.Executor", plugin: run.Plugin, overrides: dict[str, bool]
) -> None:
    """Add the converter's arguments, or else for a script of Bridge `overrides`. Start such a script in the adapter."""
    is_bridge = is_bridge_script(task, plugin) if plugin.bridge is None else plugin.bridge
    is_file = isinstance(task, run.Script) and not task.inline
    is_python_file = is_file and PYTHON.fullmatch(task.entrypoint) is not None
    if plugin.script_args_converter_fn is not None:
        task.args = [*task.args, *plugin.script_args_converter_fn(plugin)]
    elif is_bridge and is_python_file and overrides:
        export_overrides(executor, overrides)
    elif is_bridge and is_file:  # without the adapter, nothing would read the variable
        task.args = [*task.args, *as_words(overrides)]
    if is_bridge and not is_python_file:
        warnings.warn(
            f"{type(plugin).__name__} can connect Megatron Bridge to perdure only in a script file whose entrypoint is "
            "python: call perdure.megatron.enable() before pretrain()",
            stacklevel=2,
        )
    elif is_bridge and task.path != ADAPTER:
        task.args = [*(["-m"] if task.m else []), task.path, *task.args]
        task.path = ADAPTER
        task.m = True


def is_bridge_script(task: "run.Partial | run.Script", plugin: run.Plugin) -> bool:
    """Whether the task's source shows that it trains with Megatron Bridge. Warns if there is no source to read."""
    if not isinstance(task, run.Script) or task.inline or not PYTHON.fullmatch(task.entrypoint):
        return False
    if task.m and (task.path == ADAPTER or task.path.startswith("megatron.bridge.")):
        return True
    path = Path(task.path.replace(".", "/") + ".py" if task.m else task.path)
    try:
        return BRIDGE_IMPORT.search(path.read_bytes()) is not None
    except OSError:
        warnings.warn(
            f"{type(plugin).__name__} cannot read {path} on this machine, and starts the script as it is: pass "
            "bridge=True if it trains with Megatron Bridge, and otherwise bridge=False",
            stacklevel=3,
        )
        return False


def check_executor(executor: "run.Executor") -> None:
    """Raise UnsupportedJob unless perdure can run the tasks of `executor`."""
    if not isinstance(executor, run.SlurmExecutor):
        raise UnsupportedJob(
            f"{type(executor).__name__} is not a SlurmExecutor: with other executors, put `perdure run` in the "
            "task's command"
        )
    if executor.run_as_group or executor.heterogeneous:
        raise UnsupportedJob("grouped and heterogeneous Slurm jobs are not supported: add each task as a separate job")


def warn_of_changes(executor: "run.Executor") -> None:
    """Warn if perdure will not start the commands and the ranks that NeMo-Run would start with this executor."""
    launcher = executor.launcher
    if isinstance(launcher, run.SlurmTemplate) or launcher == "slurm_ray":
        warnings.warn(
            "perdure's plugins replace the executor's SlurmTemplate, so the template's commands do not run: move them "
            "to the executor's setup_lines or to an inline task, and remove the launcher",
            stacklevel=3,
        )
    ranks = executor.ntasks_per_node
    if isinstance(launcher, run.Torchrun | run.FaultTolerance) or launcher in ("torchrun", "ft"):
        ranks = executor.torchrun_nproc_per_node or ranks
    if executor.nproc_per_node() != ranks:
        warnings.warn(
            f"perdure's plugins change the number of ranks on each node from {ranks} to {executor.nproc_per_node()}, "
            "because one task starts them all: set both ntasks_per_node and gpus_per_node to the number of ranks, and "
            "leave out gpus_per_task and torchrun_nproc_per_node",
            stacklevel=3,
        )


def run_under_perdure(task: "run.Partial | run.Script", executor: "run.Executor") -> None:
    """Make perdure start the task's ranks. Idempotent, because each plugin calls it."""
    function = srun_function()
    if function in (executor.setup_lines or ""):
        return
    warn_of_changes(executor)
    start = f"perdure run --nproc {executor.nproc_per_node()} --"
    if getattr(task, "inline", ""):
        task.inline = f"exec {start} bash -c {shlex.quote(task.inline)}\n"
        executor.launcher = None
    else:
        executor.launcher = run.SlurmTemplate(template_inline=f"exec {start} {{{{ command | safe }}}}\n")
    executor.ntasks_per_node = 1
    # NeMo-Run's own options come first, and srun takes the last of each.
    executor.srun_args = [*(executor.srun_args or ()), "--no-kill", "--wait=0", LAST]
    executor.additional_parameters = {"no_kill": True, **(executor.additional_parameters or {})}
    executor.setup_lines = f"{executor.setup_lines or ''}\n{function}"

    # All nodes share the task's directory. Mount it at the same path inside the container.
    directory = os.path.join(executor.tunnel.job_dir, os.path.basename(executor.job_dir))
    if executor.container_image is not None:
        executor.container_mounts.append(f"{directory}:{directory}")
    executor.env_vars.setdefault("PERDURE_RUN_DIR", f"{directory}/perdure-runs/$SLURM_JOB_ID")

"""Plugins for NeMo-Run with the fields and defaults of Megatron Bridge's, and perdure in the place of ft_launcher.

```python
from perdure.launchers.nemo_run import FaultTolerancePlugin, PreemptionPlugin

run.run(task, executor=executor, plugins=[FaultTolerancePlugin(), PreemptionPlugin()])
```

NeMo-Run writes the batch script, in which srun kills all tasks when one fails, and a job is queued again whatever its
exit code was. So the plugins put a function in the place of srun that does what perdure's own batch script does.
"""
# NeMo-Run is not installed everywhere, and has no types for much of what is used here.
# pyright: reportMissingImports=false, reportMissingTypeStubs=false, reportUntypedBaseClass=false
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false
# pyright: reportUnknownParameterType=false, reportAttributeAccessIssue=false

import os
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import nemo_run as run

from ..protocol.errors import PerdureError
from ..protocol.settings import KNOBS
from .batch_script import LAST, srun_function


class UnsupportedJob(PerdureError, ValueError):
    """perdure cannot run this job. The text says why and what to do."""


@dataclass(kw_only=True)
class FaultTolerancePlugin(run.Plugin):
    """The job runs under perdure, with these knobs.

    enable_ft_package: False leaves the job as it is.
    script_args_converter_fn: returns further arguments for the script; it is called with this plugin, which has the
        attributes that Megatron Bridge passes to it. Without one the script gets none: perdure needs none.
    """

    enable_ft_package: bool = True
    calc_ft_timeouts: bool = True
    num_in_job_restarts: int = 3
    num_job_retries_on_failure: int = 2
    initial_rank_heartbeat_timeout: int = 1800
    rank_heartbeat_timeout: int = 300
    script_args_converter_fn: Callable[[Any], list[str]] | None = None

    def setup(self, task: "run.Partial | run.Script", executor: "run.Executor") -> None:
        if not self.enable_ft_package:
            return
        run_under_perdure(task, executor)
        set_knobs(
            executor,
            calc_ft_timeouts=self.calc_ft_timeouts,
            num_in_job_restarts=self.num_in_job_restarts,
            num_job_retries_on_failure=self.num_job_retries_on_failure,
            initial_rank_heartbeat_timeout=self.initial_rank_heartbeat_timeout,
            rank_heartbeat_timeout=self.rank_heartbeat_timeout,
        )
        add_arguments(task, self)


@dataclass(kw_only=True)
class PreemptionPlugin(run.Plugin):
    """The job saves, leaves and is queued again `preempt_time` seconds before its time limit, or when it is preempted.

    enable_exit_handler: False has signals end ranks at once, for scripts that handle them by themselves.
    enable_exit_handler_for_data_loader: False has them end workers of data loaders, whose ranks then fail before they
        have saved. That is the default of Megatron Bridge, and not here.
    script_args_converter_fn: as in FaultTolerancePlugin.
    """

    preempt_time: int = 60
    enable_exit_handler: bool = True
    enable_exit_handler_for_data_loader: bool = True
    script_args_converter_fn: Callable[[Any], list[str]] | None = None

    def setup(self, task: "run.Partial | run.Script", executor: "run.Executor") -> None:
        run_under_perdure(task, executor)
        executor.signal = f"B:USR1@{self.preempt_time}"
        set_knobs(executor, preempt_time=self.preempt_time, exit_signal_handler=self.enable_exit_handler)
        if self.enable_exit_handler:
            set_knobs(executor, exit_signal_handler_for_dataloader=self.enable_exit_handler_for_data_loader)
        add_arguments(task, self)


def set_knobs(executor: "run.Executor", **values: int) -> None:
    executor.env_vars.update({KNOBS[name].variable: str(value).lower() for name, value in values.items()})


def add_arguments(task: "run.Partial | run.Script", plugin: run.Plugin) -> None:
    if plugin.script_args_converter_fn is not None:
        task.args.extend(plugin.script_args_converter_fn(plugin))


def run_under_perdure(task: "run.Partial | run.Script", executor: "run.Executor") -> None:
    """Have perdure start the ranks of this task. Each plugin asks for it, in any order. Raises UnsupportedJob."""
    function = srun_function()
    if not isinstance(executor, run.SlurmExecutor):
        raise UnsupportedJob(
            f"{type(executor).__name__} is no SlurmExecutor: there write `perdure run` into the command"
        )
    if executor.run_as_group or executor.heterogeneous:
        raise UnsupportedJob("several tasks in one Slurm job have one script, and perdure one job: add each by itself")
    if function in (executor.setup_lines or ""):
        return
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

    # All nodes see the task's folder; a container gets it under the name that it has outside.
    folder = os.path.join(executor.tunnel.job_dir, os.path.basename(executor.job_dir))
    if executor.container_image is not None:
        executor.container_mounts.append(f"{folder}:{folder}")
    executor.env_vars.setdefault("PERDURE_RUN_DIR", f"{folder}/perdure-runs/$SLURM_JOB_ID")

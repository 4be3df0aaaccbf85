"""Keeps Hydra's output directory, whose default name is the time at which each process has started.

If Hydra starts inside a round, `${now:...}` is the time at which the run began (`run_clock.py`). If `hydra.main` has
called the resilient function, Hydra has already chosen, so the process moves to the directory that the first rank had.
"""

import logging
import os
import shutil
import sys
from contextlib import suppress
from inspect import currentframe
from pathlib import Path
from typing import Any

from ..cpython.frames import callers, module_of
from .record import RunRecord


def redirect_running_job(record: RunRecord) -> None:
    """If Hydra is running a job in a directory that is named after the time, switch to the run's directory."""
    module: Any = sys.modules.get("hydra.core.hydra_config")
    if module is None or not module.HydraConfig.initialized():
        return
    omegaconf: Any = sys.modules["omegaconf"]
    config = module.HydraConfig.instance().cfg
    own = omegaconf.OmegaConf.select(config, "hydra.runtime.output_dir")
    unresolved = omegaconf.OmegaConf.to_container(config)
    pattern = unresolved["hydra"]["sweep" if "MULTIRUN" in str(config.hydra.get("mode")) else "run"]["dir"]
    if own is None or "${" not in str(pattern):  # the user has chosen the directory
        return
    first = record.value(f"hydra {pattern} {list(config.hydra.overrides.task)}", lambda: own)
    if first == own:
        return
    os.makedirs(first, exist_ok=True)
    with omegaconf.read_write(config.hydra.runtime):
        config.hydra.runtime.output_dir = first
    if os.getcwd() == os.path.realpath(own):
        os.chdir(first)
    logs = _move_logs(own, first)
    if _is_task_function():
        _remove_unused(Path(own), {*logs, config.hydra.output_subdir}, first)


def _move_logs(own: str, first: str) -> list[str]:
    """Make the log handlers of the directory `own` append to the files in `first`. Returns the files' names."""
    names: list[str] = []
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.FileHandler) and os.path.dirname(handler.baseFilename) == own:
            names.append(os.path.basename(handler.baseFilename))
            handler.baseFilename = os.path.join(first, names[-1])
            handler.mode = "a"
            if former := handler.setStream(open(handler.baseFilename, "a", encoding=handler.encoding)):  # noqa: SIM115
                former.close()
    return names


def _is_task_function() -> bool:
    """Whether Hydra itself has called the resilient function, so that no code of the user knows the directory."""
    modules = map(module_of, callers(currentframe()))
    return next((name for name in modules if not name.startswith(("perdure.", "contextlib"))), "") == "hydra.core.utils"


def _remove_unused(directory: Path, hydras: set[str], first: str) -> None:
    """Remove a directory that has only Hydra's configuration and empty logs, if the directory `first` has them too."""
    with suppress(OSError):  # another rank is removing it
        entries = list(directory.iterdir())
        if all(
            each.name in hydras and Path(first, each.name).exists() and (each.is_dir() or not each.stat().st_size)
            for each in entries
        ):
            shutil.rmtree(directory)

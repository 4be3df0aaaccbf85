"""The environment variables and versions that a job needs: values that perdure sets, and conflicts it refuses. Pure.

- An unmodified script gets what torchrun would give it, and no NCCL rule applies to it.
- A resilient job on a machine with a GPU gets `nccl_defaults`. A value that the user has set is replaced only if torch
  would otherwise end healthy ranks or compute on incomplete data, and the log names it. A timeout is only ever raised.
- The Slurm rules apply to both, inside a step.
"""

import math
import os
import re
from collections.abc import Callable, Mapping, MutableMapping

import msgspec

from ...protocol.config.rules import Violation
from ...protocol.host.text import counted
from ...protocol.host.versions import numbers
from ...protocol.log_events.job import EnvironmentEvent
from ...protocol.settings import OFF, Settings

MIN_TORCH = (2, 11)
"""The oldest torch that perdure runs with."""

MIN_NCCL = (2, 26, 2)
"""The oldest NCCL with which NVIDIA's own in-process restart is supported."""

NCCL_MONITOR_TIMEOUT = 480.0
"""torch's default of TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC."""

DUMP_WAIT_RENAMED_IN = (2, 16)
"""See `_dump_wait_variable`."""

LEGACY_BACKENDS = frozenset({"nccl"})
NCCL2_BACKENDS = frozenset({"nccl2", "nccl-lazy"})
"""The backend `name()` values of ProcessGroupNCCL (legacy) and of ProcessGroupNCCL2."""

ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
OLD_ERROR_HANDLING = "NCCL_ASYNC_ERROR_HANDLING"
"""The deprecated name, which torch reads only if the current one is not set."""
RETHROW = "TORCH_NCCL_RETHROW_CUDA_ERRORS"
MONITOR_TIMEOUT = "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"
NVLS = "NCCL_NVLS_ENABLE"

TORCHRUN_DEFAULTS = {ERROR_HANDLING: "1"}
"""What torchrun sets for every worker unless the user has set it."""

FALSE_WORDS = frozenset({"0", "n", "no", "f", "false"})


Environ = Mapping[str, str]
"""Environment variables, by name."""


class Stack(msgspec.Struct, frozen=True):
    """A machine's torch and NCCL versions, and whether its ranks can see a GPU."""

    cuda: bool = False
    torch: str | None = None
    nccl: str | None = None
    """The NCCL version. This and `torch` are None if unknown."""


def observe(environ: Environ, devices: Callable[[], list[str]] = lambda: os.listdir("/dev")) -> Stack:
    """Return this machine's torch and NCCL versions and GPU visibility, without the slow import of torch."""
    hidden = environ.get("CUDA_VISIBLE_DEVICES", "unset").strip() in ("", "-1", "NoDevFiles")
    # dxg is the GPU under WSL, and kfd is that of ROCm, whose backend is also called nccl.
    cuda = not hidden and any(re.fullmatch(r"nvidia\d+|dxg|kfd", name) for name in devices())
    nccl = next(filter(None, (installed(f"nvidia-nccl-cu{major}") for major in (13, 12))), None)
    return Stack(cuda, installed("torch"), nccl)


def installed(distribution: str) -> str | None:
    # Imported here because it would add an eighth to a rank's startup time, and only agents need it.
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version(distribution)
    except PackageNotFoundError:
        return None


def nccl_defaults(environ: Environ, stack: Stack, settings: Settings, *, is_reusable: bool = False) -> dict[str, str]:
    """Return the environment variables that a resilient job needs on this machine and that `environ` lacks.

    is_reusable: the script has asked for restarts in process.
    """
    if not stack.cuda:
        return {}
    wanted = {
        # After an NCCL error the watchdog sleeps four times this long, and destroy_process_group waits for it.
        _dump_wait_variable(environ, stack): "100",
        # After a dump the monitor thread sleeps for MONITOR_TIMEOUT, and the group's destructor waits for it.
        "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    }
    if is_reusable and settings.restart_mode != "process":
        wanted[NVLS] = "0"  # NVIDIA's in-process restart requires this, because an abort may leak NVLS memory
    unset = {name: value for name, value in wanted.items() if name not in environ}
    return watchdog_corrections(environ, settings.hard_timeout) | unset


def watchdog_corrections(environ: Environ, hard_s: float) -> dict[str, str]:
    """Return the variables that must change, so that torch's NCCL watchdog leaves every fault to perdure."""
    corrections: dict[str, str] = {}
    # Modes 1 and 3 end the process. Modes 1 and 2 abort a collective, whose incomplete result could then be saved.
    if environ.get(ERROR_HANDLING) != "0":
        corrections[ERROR_HANDLING] = "0"
    if environ.get(OLD_ERROR_HANDLING, "0") != "0":
        corrections[OLD_ERROR_HANDLING] = "0"
    if environ.get(RETHROW, "1").lower() not in FALSE_WORDS:
        corrections[RETHROW] = "0"
    monitor_s = raised_timeout_s(_monitor_timeout_s(environ), hard_s)
    if monitor_s is not None:
        corrections[MONITOR_TIMEOUT] = str(monitor_s)
    return corrections


def raised_timeout_s(timeout_s: float, hard_s: float) -> int | None:
    """Return the new value for a timeout of torch that would expire before `hard_timeout`, or else None."""
    if timeout_s <= hard_s < OFF:
        return math.ceil(hard_s * 2)
    return None


def _dump_wait_variable(environ: Environ, stack: Stack) -> str:
    """torch 2.16 warns of the former name, and would prefer the new one to a value that the user has given there."""
    former = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"
    if former in environ or numbers(stack.torch or "") < DUMP_WAIT_RENAMED_IN:
        return former
    return "TORCH_FR_WAIT_TIMEOUT_DUMP_MILSEC"


def add_missing(environ: MutableMapping[str, str], defaults: Environ) -> None:
    """Apply `nccl_defaults` in a running rank. They replace torchrun's defaults, but no value that the script set."""
    for name, value in defaults.items():
        if environ.get(name) in (None, TORCHRUN_DEFAULTS.get(name)):
            environ[name] = value


def describe_defaults(defaults: Environ, environ: Environ) -> EnvironmentEvent:
    """Return the log line that lists the environment variables that perdure sets by default."""
    text = "set for recovery on GPUs: " + " ".join(f"{name}={value}" for name, value in defaults.items())
    replaced = [given(environ, name) for name in defaults if name in environ]
    if replaced:
        text += f"; this replaces {' '.join(replaced)}, with which torch would end healthy ranks"
        return EnvironmentEvent(text, level="warning")
    return EnvironmentEvent(text)


def check_environment(environ: Environ, stack: Stack, *, is_unmodified: bool = False) -> list[Violation]:
    """Return the conflicts in the user's environment that perdure cannot correct."""
    found = check_slurm(environ)
    if is_unmodified or not stack.cuda:
        return found
    return found + check_versions(stack)


def _monitor_timeout_s(environ: Environ) -> float:
    """Return the seconds after which torch's heartbeat monitor kills a hung process; OFF if it is disabled."""
    if environ.get("TORCH_NCCL_ENABLE_MONITORING", "1").lower() in FALSE_WORDS:
        return OFF
    text = environ.get(MONITOR_TIMEOUT, "")
    return float(text) if re.fullmatch(r"[0-9]{1,9}", text) else NCCL_MONITOR_TIMEOUT


def check_versions(stack: Stack) -> list[Violation]:
    found: list[Violation] = []
    for name, text, least in (("torch", stack.torch, MIN_TORCH), ("NCCL", stack.nccl, MIN_NCCL)):
        if text is not None and numbers(text) < least:
            wanted = ".".join(map(str, least))
            rule = f"{name} must be {wanted} or newer: perdure does not support older versions"
            found.append(Violation((), rule, f"install {name} {wanted} or newer", f"{name} {text}"))
    return found


def too_few_gpus(slots: int, gpus: int, first_index: int = 0) -> str:
    """Return a warning if an agent's local ranks, from `first_index`, exceed its visible GPUs, else an empty string.

    This is not an error, because the job may compute on the CPU, or share GPUs between gloo ranks.
    """
    if not 0 < gpus < first_index + slots:
        return ""
    if slots <= gpus:
        return (
            f"a task sees {counted(gpus, 'GPU')}, but LOCAL_RANK counts the ranks of all tasks on its node, so it is "
            "no valid device index: request one GPU for each rank with --gpus-per-node, not with --gpus-per-task"
        )
    return (
        f"--nproc {slots} is more than the {counted(gpus, 'visible GPU')}: LOCAL_RANK {gpus} and above have no GPU of "
        f"their own, and NCCL needs one for each rank and each hot spare; a job on GPUs needs --nproc {gpus} or less"
    )


def check_slurm(environ: Environ) -> list[Violation]:
    """Inside a Slurm step, check that srun will not kill the other tasks when one exits."""
    if "SLURM_STEP_ID" not in environ:
        return []
    if "TORCHX_MAX_RETRIES" in environ:  # perdure's plugin unsets it
        rule = "a NeMo-Run job needs perdure's plugin: without it, srun kills all tasks when one fails"
        fix = "pass plugins=[FaultTolerancePlugin()] from perdure.launchers.nemo_run"
        return [Violation((), rule, fix, given(environ, "TORCHX_MAX_RETRIES"))]
    rules = (
        ("SLURM_KILL_BAD_EXIT", "srun must not kill the step when one task fails", "--kill-on-bad-exit=0"),
        ("SLURM_WAIT", "srun must not kill the step after its first task exits", "--wait=0"),
    )
    return [
        Violation((), rule, f"unset {name}, and start with srun {option}", given(environ, name))
        for name, rule, option in rules
        if environ.get(name, "0") not in ("", "0")
    ]


def given(environ: Environ, name: str) -> str:
    return f"{name}={environ[name]}" if name in environ else f"{name} is not set"

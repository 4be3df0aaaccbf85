"""Translates between Megatron's configuration and the job's settings, in both directions.

The script's values go to `perdure.configure`, which knows Bridge's field names and lets the launcher win. Where
Megatron itself acts on a field, the winning value is then written back into Megatron's configuration.

A *block* is an object with the fields of one of Bridge's configuration classes, such as `config.checkpoint`.
"""

import os
import signal
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from ...protocol.control.script_requests import IN_PROCESS, MEGATRON_BLOCKS, PEER_WAIT, SCRIPT_SAVE
from ...protocol.host.paths import absolute_path, is_same_directory
from ...protocol.patching.patches import Patches, fields_of
from ...protocol.reports.probes import STALL_LIMIT_S
from ...worker_runtime import Round
from ...worker_runtime.training.boundary.files import is_url
from ...worker_runtime.training.job_requests import LEFT_AT_DEFAULT, refuse_script
from ...worker_runtime.training.rank_reads import RankReads
from ...worker_runtime.training.runtime_notes import (
    Caller,
    SpareMode,
    current_run,
    report_inexact_resumes,
    report_warning,
    run_in_rounds,
)
from ...worker_runtime.training.script_group import ScriptGroup
from .protocols import CheckpointOptions, Config, TrainOptions
from .rehearsal import redirect_in_rehearsal

Blocks = Mapping[str, Any]
"""The blocks by their name in Bridge's `ConfigContainer`. A block that the script does not use is None."""

WHOLE_BLOCKS = {"ft": "enable_ft_package", "nvrx_straggler": "enabled", "inprocess_restart": "enabled"}
"""The blocks that perdure serves completely, each with the field that enables it."""

LOGGER_FIELDS = ("logger_name", "enable_logging")
"""The fields of `nvrx_straggler` that rank 0 applies by itself."""
LOCAL_FIELDS = ("non_persistent_local_ckpt_dir", "non_persistent_save_interval", "non_persistent_local_ckpt_algo")
LM_DEFAULTS = {"monitor_thread_interval": 1.0, "monitor_process_interval": 1.0, "progress_watchdog_interval": 1.0}
"""The defaults of those of Megatron-LM's options that have no effect. Its blocks have no class that would hold them."""
HEARTBEAT_S = 30.0
"""The default of `heartbeat_interval`."""
HEARTBEATS_PER_REPORT = 4
"""Step times travel with heartbeats, and a straggler is reported once it has been slow for three intervals."""
EXPERT_TIMEOUT = "NCCL_EP_TIMEOUT_MS"
WEEK_S = 7 * 24 * 3600
"""Stands for a wait without a limit, because NCCL EP counts the GPU's cycles in 64 bits."""


def is_enabled(blocks: Blocks, name: str) -> bool:
    return bool(getattr(blocks[name], WHOLE_BLOCKS[name], False))


def asks_for_reuse(blocks: Blocks) -> bool:
    """Whether the script or the launcher has turned in-process restarts on."""
    return is_enabled(blocks, "inprocess_restart") or IN_PROCESS in os.environ


def in_rounds(
    function: Callable[[Round], None], blocks: Blocks, finalize: Sequence[Callable[[], None]], *, can_reuse: bool
) -> None:
    """Run the rounds of `pretrain()`, in the same processes only if the user asks for that."""
    is_in_process = asks_for_reuse(blocks) and can_reuse
    if is_in_process and ScriptGroup.precedes_first_function():
        raise refuse_script(
            "the script calls init_process_group before pretrain(), but an in-process restart has to create the "
            "process group anew: remove that call, or turn inprocess_restart off"
        )
    has_own_group = ScriptGroup.adopt()
    if is_in_process and has_own_group:
        report_warning(
            "restarts use new processes despite inprocess_restart, because the script calls init_process_group"
        )
    caller = Caller(spare_mode(blocks, _started_world_size()), RankReads.has_read)
    run_in_rounds(function, caller, finalize=finalize, reuses_process=is_in_process and not has_own_group)


def spare_mode(blocks: Blocks, world_size: int) -> SpareMode:
    """Only a script that leaves some of its `world_size` ranks in reserve expects `pretrain()` to return on those."""
    if not is_enabled(blocks, "inprocess_restart"):
        return SpareMode.WAITS
    active_size = getattr(blocks["inprocess_restart"], "active_world_size", None)
    if active_size and active_size < world_size:  # Megatron-LM's default is the whole world
        return SpareMode.RETURNS
    return SpareMode.WAITS


@cache
def _started_world_size() -> int:
    """Return WORLD_SIZE as it was before the first round of this process."""
    return int(os.environ.get("WORLD_SIZE") or 1)


def script_settings(blocks: Blocks) -> dict[str, Any]:
    """Return the argument for `perdure.configure`."""
    settings: dict[str, Any] = {name: fields_of(blocks[name]) for name in WHOLE_BLOCKS if blocks[name] is not None}
    for name in LOGGER_FIELDS:
        settings.get("nvrx_straggler", {}).pop(name, None)
    settings[LEFT_AT_DEFAULT] = {f"{name}.{field}" for name in settings for field in _left_at_default(blocks[name])}
    settings[MEGATRON_BLOCKS] = " ".join(name for name in WHOLE_BLOCKS if is_enabled(blocks, name))
    rerun = blocks["rerun_state_machine"]
    train = blocks["train"]
    checkpoint = blocks["checkpoint"]
    settings |= _fields(rerun, "rerun_mode", "check_for_nan_in_loss", "check_for_spiky_loss")
    if rerun.check_for_spiky_loss:
        settings |= _fields(rerun, "spiky_loss_factor")
    # Megatron's default of False is not sent: perdure handles the signal unless the launcher turns that off.
    if train.exit_signal_handler:
        number = train.exit_signal
        name = number if isinstance(number, str) else signal.Signals(number).name
        settings |= {"exit_signal_handler": True, "exit_signal": name}
        if getattr(train, "exit_signal_handler_for_dataloader", False):
            settings["exit_signal_handler_for_dataloader"] = True
    settings["async_save"] = bool(checkpoint.async_save)
    if checkpoint.non_persistent_ckpt_type == "local":
        settings |= _fields(checkpoint, *LOCAL_FIELDS)
        settings["replication"] = checkpoint.replication_factor - 1 if checkpoint.replication else 0
        if checkpoint.save:  # Megatron then falls back to its durable checkpoint, which the controller does not know
            settings["on_partial_checkpoint"] = "start_over"
    if checkpoint.save and not is_url(checkpoint.save):  # the launcher may add a local tier
        settings["trainer_save_dir"] = absolute_path(checkpoint.save).replace("$", "$$")
    _add_implied(blocks, settings)
    return settings


def peer_wait(dist: Any) -> dict[str, float]:
    """Return the entry for `perdure.configure` with which a rank waits for slower ones as long as under torchrun."""
    return {PEER_WAIT: max(60.0 * dist.distributed_timeout_minutes, ScriptGroup.timeout_s)}


def raise_expert_timeout(patches: Patches, round: Round, config: Config) -> None:
    """Keep NCCL EP from trapping while a rank waits within the job's timeouts. A trap looks like a failed GPU."""
    if EXPERT_TIMEOUT in os.environ or EXPERT_TIMEOUT in getattr(config, "env_vars", ()):
        return
    settings = round.settings
    waits_s = (
        peer_wait(config.dist)[PEER_WAIT],
        settings.hard_timeout,
        settings.section_warmup_timeout,
        settings.rank_out_of_section_timeout,
        settings.save_timeout,
        *settings.section_timeouts.values(),
    )
    timeout_s = min(2 * (max(waits_s) + STALL_LIMIT_S), WEEK_S)  # a stalled file system suspends the timeouts
    os.environ[EXPERT_TIMEOUT] = str(int(1000 * timeout_s))
    patches.callback(os.environ.pop, EXPERT_TIMEOUT, None)


def _left_at_default(block: object) -> list[str]:
    """Return the fields that have their default. A dataclass keeps the defaults as attributes of its class."""
    fields = fields_of(block)
    return [name for name in fields if fields[name] == getattr(type(block), name, LM_DEFAULTS.get(name))]


def _add_implied(blocks: Blocks, settings: dict[str, Any]) -> None:
    """Add the settings that perdure needs in order to behave as the enabled blocks describe."""
    restart: dict[str, Any] = settings["inprocess_restart"] if is_enabled(blocks, "inprocess_restart") else {}
    if not restart.get("active_world_size"):  # Bridge's default does not contradict the launcher's hot spares
        restart.pop("active_world_size", None)
    if is_enabled(blocks, "ft"):
        save = blocks["checkpoint"].save
        if blocks["ft"].calc_ft_timeouts and save and not is_url(save):
            # Beside the checkpoints, as in Megatron, but not in Megatron's own ft_state.json.
            settings["ft_state_dir"] = os.path.join(save, "perdure")
    if is_enabled(blocks, "nvrx_straggler"):
        interval_s = blocks["nvrx_straggler"].report_time_interval / HEARTBEATS_PER_REPORT
        if 0 < interval_s < restart.get("heartbeat_interval", HEARTBEAT_S):
            (restart or settings)["heartbeat_interval"] = interval_s


def _fields(block: Any, *names: str) -> dict[str, Any]:
    return {name: getattr(block, name) for name in names if hasattr(block, name)}


def adopt_job_settings(blocks: Blocks, round: Round) -> None:
    """Write the job's settings into the fields that Megatron acts on. Raises ValueError if Megatron cannot obey one."""
    settings = round.settings
    checkpoint = blocks["checkpoint"]
    redirect_in_rehearsal(checkpoint, blocks.get("dataset"))
    # The controller has merged these with the script's values, and has logged the differences.
    for name in ("rerun_mode", "check_for_nan_in_loss", "check_for_spiky_loss", "spiky_loss_factor"):
        if (value := getattr(settings, name)) is not None:
            setattr(blocks["rerun_state_machine"], name, value)
    checkpoint.async_save = settings.async_save
    _adopt_launchers_settings(blocks, round)
    if not settings.has_optional_tier:  # Megatron has no part in that tier, and keeps its own non-persistent saves
        _adopt_local_tier(checkpoint, round)
    if round.rank == 0 and settings.calc_ft_timeouts and settings.ft_state_dir is not None:
        os.makedirs(settings.ft_state_dir, exist_ok=True)


def _adopt_local_tier(checkpoint: CheckpointOptions, round: Round) -> None:
    settings = round.settings
    if settings.non_persistent_local_ckpt_dir is not None:
        checkpoint.non_persistent_ckpt_type = "local"
        for name in LOCAL_FIELDS:
            setattr(checkpoint, name, getattr(settings, name))
    if missing := missing_for_local_checkpoints(checkpoint):
        warn_once(round, f"no local checkpoints are written: the checkpoint configuration also needs {missing}")
    if has_automatic_local_interval(round):  # perdure then chooses the steps
        checkpoint.non_persistent_save_interval = None
    if settings.non_persistent_local_ckpt_dir is None and checkpoint.non_persistent_ckpt_type == "local":
        checkpoint.non_persistent_ckpt_type = checkpoint.non_persistent_save_interval = None


def missing_for_local_checkpoints(checkpoint: CheckpointOptions) -> str:
    """Name the fields without which Megatron silently writes no local checkpoint, if the script asks for them."""
    kind = checkpoint.non_persistent_ckpt_type
    if kind != "local" and (kind or not checkpoint.non_persistent_local_ckpt_dir):
        return ""
    missing = [] if kind else ['non_persistent_ckpt_type = "local"']
    needed = ("non_persistent_local_ckpt_dir", "non_persistent_save_interval", "save")
    return " and ".join(missing + [name for name in needed if not getattr(checkpoint, name)])


def has_automatic_local_interval(round: Round) -> bool:
    return round.settings.non_persistent_save_interval == "auto"


def set_options(patches: Patches, block: object, **values: object) -> None:
    """Give options of Megatron other values until `patches` ends. `Patches.replace` cannot write through a view."""
    for name, value in values.items():
        patches.callback(setattr, block, name, getattr(block, name))
        setattr(block, name, value)


def warn_once(round: Round, text: str) -> None:
    """Log a warning about the configuration from rank 0, unless an earlier round has logged it."""
    if round.rank == 0:
        report_warning(text)


def warn_of_failing_resumes(round: Round, text: str) -> None:
    """Like `warn_once`, for a configuration whose resume would end the job."""
    warn_once(round, text)
    if round.rank == 0:
        report_inexact_resumes("Megatron's configuration allows none, as an earlier warning explains")


def first_start_time(round: Round, train: TrainOptions, own: float) -> float:
    """Return the time from which Megatron counts `exit_duration_in_mins`. `own` is the one that this process has noted.

    A restart must not extend the job, which the scheduler would then kill without a last checkpoint. Megatron stops as
    soon as the time of one rank is up, so only rank 0 looks the job's first value up.
    """
    run = current_run()
    if run is None or round.rank != 0 or not train.exit_duration_in_mins:
        return own
    return run.put(f"Megatron's start in attempt {round.attempt_id}", own)


def _adopt_launchers_settings(blocks: Blocks, round: Round) -> None:
    """Adopt the settings that the script does not send, because the controller would act on them as well."""
    settings = round.settings
    checkpoint = blocks["checkpoint"]
    if isinstance(settings.save_interval, str):
        raise ValueError(f"save_interval = {settings.save_interval}: Megatron needs a number of steps")
    if is_url(settings.save):
        raise ValueError(f"save = {settings.save}: Megatron's checkpoints need a directory, not an object store")
    if settings.save is not None and SCRIPT_SAVE not in os.environ:  # it is the launcher's
        if checkpoint.load in (None, checkpoint.save):
            checkpoint.load = settings.save
        _overrule(round, checkpoint, "save")
    for name in ("save_interval", "most_recent_k", "ckpt_step"):
        _overrule(round, checkpoint, name)
    _adopt_retain_interval(checkpoint, round)
    for name in ("exit_interval", "exit_duration_in_mins"):
        if _overrule(round, blocks["train"], name):
            setattr(blocks["train"], name, None)  # perdure requests these stops


def _adopt_retain_interval(checkpoint: Any, round: Round) -> None:
    """perdure applies the job's interval itself, so only a value that the script has set is replaced."""
    interval = round.settings.save_retain_interval
    if interval is None:
        return
    if not checkpoint.save_interval or interval % checkpoint.save_interval != 0:
        rule = f"Megatron saves only the multiples of save_interval = {checkpoint.save_interval}"
        raise ValueError(f"save_retain_interval = {interval}: {rule}; choose a save_interval that divides it")
    if getattr(checkpoint, "save_retain_interval", None) is None:
        return
    _overrule(round, checkpoint, "save_retain_interval")
    if round.settings.most_recent_k is not None:  # Bridge refuses to have both
        checkpoint.save_retain_interval = None


def retain_interval_of(round: Round, checkpoint: object) -> int | None:
    """Return the job's `save_retain_interval`, or else the script's."""
    return round.settings.save_retain_interval or getattr(checkpoint, "save_retain_interval", None)


def _overrule(round: Round, block: Any, name: str) -> bool:
    """Replace a field by the launcher's setting of the same name, and return whether the launcher has set it."""
    value = getattr(round.settings, name)
    if value is None:
        return False
    own = getattr(block, name)
    is_same = own == value or (isinstance(own, str) and is_same_directory(own, value))
    if own not in (None, -1) and not is_same:
        theirs = f"{name} = {value} (from the launcher or `perdure set`)"  # a rank does not know which
        warn_once(round, f"the script has {name} = {own}, and the job has {theirs}: the job's value wins")
    setattr(block, name, value)
    return True

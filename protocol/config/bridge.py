"""Maps the configuration fields of Megatron Bridge to perdure's settings. No IO.

A field with an equivalent is mapped, a harmless one is ignored with a reason, and one that would mislead is refused.
The same rules serve perdure.toml and the configuration objects of a Bridge script.
"""

import difflib
from collections.abc import Mapping
from typing import cast

import msgspec

from ..settings import KNOBS, LOCAL, SAVE
from .documents import plain_key
from .knobs import OFF_WORDS, Value, flag_of, parse
from .values import PathContext, Unusable, directory_of, seconds_of, whole_number_of

TABLES = {
    table: tuple(fields.split())
    for table, fields in {
        "ft": """enable_ft_package calc_ft_timeouts simulate_fault simulated_fault_type simulated_fault_rank
            simulated_fault_base_delay""",
        "nvrx_straggler": """enabled report_time_interval calc_relative_gpu_perf calc_individual_gpu_perf
            num_gpu_perf_scores_to_print gpu_relative_perf_threshold gpu_individual_perf_threshold stop_if_detected
            enable_logging profiling_interval logger_name""",
        "rerun_state_machine": """rerun_mode check_for_nan_in_loss check_for_spiky_loss spiky_loss_factor
            error_injection_rate error_injection_type""",
        "inprocess_restart": """enabled max_iterations monitor_thread_interval monitor_process_interval
            progress_watchdog_interval heartbeat_interval soft_timeout hard_timeout heartbeat_timeout barrier_timeout
            completion_timeout last_call_wait termination_grace_time granularity active_world_size empty_cuda_cache
            max_rank_faults monitor_process_logdir""",
        "train": """exit_signal_handler exit_signal exit_signal_handler_for_dataloader exit_interval
            exit_duration_in_mins""",
        "checkpoint": """save save_interval most_recent_k load ckpt_step ckpt_format async_save
            non_persistent_save_interval non_persistent_ckpt_type non_persistent_local_ckpt_dir
            non_persistent_local_ckpt_algo replication replication_jump replication_factor""",
    }.items()
}
"""The resiliency fields of Bridge, by the attribute of its `ConfigContainer` that holds them."""

SWITCHES = {"ft": "enable_ft_package", "nvrx_straggler": "enabled", "inprocess_restart": "enabled"}
"""The field that, if false, makes Bridge ignore the other fields of a table."""

_NO_POLLING = "perdure detects faults without polling"
_ONE_WRITER = "each rank always uses one persistent writer process"
_PARALLEL = "all ranks always save and load in parallel"
_SCRIPTS_LOGGER = "only a Megatron Bridge script has that logger, so set this in its nvrx_straggler"

IGNORED = {
    "logger_name": _SCRIPTS_LOGGER,
    "profiling_interval": "every step is timed without a profiler",
    "monitor_thread_interval": _NO_POLLING,
    "monitor_process_interval": _NO_POLLING,
    "progress_watchdog_interval": _NO_POLLING,
    "error_injection_type": "no error is injected",
    "async_strategy": _ONE_WRITER,
    "use_persistent_ckpt_worker": _ONE_WRITER,
    "ckpt_assume_constant_structure": "the layout is checked at every save and rebuilt only if it changed",
    "fully_parallel_save": _PARALLEL,
    "fully_parallel_load": _PARALLEL,
    "ckpt_fully_parallel_save": _PARALLEL,
    "ckpt_fully_parallel_load": _PARALLEL,
    "verify_integrity": "checkpoints are always verified",
    "replication_jump": "perdure picks the nodes that hold shard copies",
}
"""Harmless fields of Bridge, Megatron-LM and NeMo, each with the reason why it has no effect."""

REFUSED = {
    "monitor_process_logfile": "each rank has its own log files; set their directory with monitor_process_logdir",
    "non_persistent_global_ckpt_dir": f"use {SAVE} for shared storage, or {LOCAL} for local disks",
    "error_injection_rate": "`perdure chaos` injects wrong results",
}
"""Fields that would mislead unless they are off or 0, each with the alternative."""

TRAINER_FLAGS = {
    **dict.fromkeys(("save_optim", "save_rng", "load_optim", "load_rng", "save_tokenizer_assets"), True),
    **dict.fromkeys(("finetune", "use_checkpoint_args", "exit_on_missing_checkpoint"), False),
}
"""Fields that only the training script can apply, with their defaults. Another value is refused."""

LEFT_AT_DEFAULT = "_left_at_default"
"""An entry of the argument of `perdure.configure` for integrations: the fields that the script has not changed."""

RENAMED = {"report_time_interval": "straggler_report_time_interval", "cuda_health_check_timeout": "recovery_timeout"}

_BRIDGE_FIELDS = frozenset(name for fields in TABLES.values() for name in fields)
FIELDS = frozenset({*_BRIDGE_FIELDS, *IGNORED, *REFUSED, *TRAINER_FLAGS, *RENAMED}.difference(KNOBS))
"""The accepted names that are not settings."""

_ZERO_IS_OFF = (
    "save_interval", "save_retain_interval", "non_persistent_save_interval", "exit_interval", "exit_duration_in_mins",
)  # fmt: skip
_DEFAULTS = {"async_save": False, "exit_signal_handler_for_dataloader": False, "spiky_loss_factor": 10}
"""Bridge's defaults that differ from perdure's, for settings that need another setting."""


class UnknownField(Unusable):
    """A name is neither a setting nor in FIELDS."""


class Field(msgspec.Struct, frozen=True):
    """One key and its value, as given. `table` is empty at the top level."""

    table: str
    name: str
    given: object

    def __str__(self) -> str:
        return f"{self.table}.{self.name}" if self.table else self.name


class BridgeMapping(msgspec.Struct):
    """The result of `map_bridge`.

    Attributes:
        values: The parsed values, by the name of the setting.
        fields: The field that gave each value.
        optional: Settings that the user did not ask for, because they have Bridge's default or their switch is false.
            They are to be dropped, not refused, if a setting that they need is off.
        ignored: The reason for each field that has no effect, by the field's name, such as `ft.simulate_fault`.
        wrong: The invalid, refused and unknown fields, in the given order.
    """

    values: dict[str, Value] = {}
    fields: dict[str, Field] = {}
    optional: set[str] = set()
    ignored: dict[str, str] = {}
    wrong: list[tuple[Field, Unusable]] = []


def map_bridge(config: Mapping[str, object], context: PathContext | None = None) -> BridgeMapping:
    """Map settings and Bridge's fields to parsed settings. Invalid input is reported in the result, not raised.

    Args:
        config: Values by name, at the top level or in a mapping under a name in TABLES. None means off. Any setting
            may be in any of these tables, because TOML puts a line below the last header.
        context: Completes relative paths and `$NAME`. Without it, paths must be absolute.

    Example:
        >>> map_bridge({"nvrx_straggler": {"enabled": True, "stop_if_detected": True}}).values
        {'straggler_detection': True, 'on_straggler': 'stop'}
    """
    mapper = _Mapper(context or PathContext())
    fields: list[Field] = []
    for key, given in config.items():
        if plain_key(key) in TABLES and isinstance(given, Mapping | None):
            fields += mapper.enabled_fields(plain_key(key), cast("Mapping[str, object]", given or {}))
        else:
            fields.append(Field("", key, given))
    # Settings come first, because the meaning of some other fields depends on them.
    for field in sorted(fields, key=lambda field: plain_key(field.name) not in KNOBS):
        try:
            mapper.add(field)
        except Unusable as error:
            mapper.result.wrong.append((field, error))
    result = mapper.result
    result.wrong.sort(key=lambda each: fields.index(each[0]))
    for name in _BRIDGE_FIELDS.intersection(result.values):
        is_default = result.values[name] == _DEFAULTS.get(name, KNOBS[name].default)
        if is_default or any(result.values.get(needed) is False for needed in KNOBS[name].needs):
            result.optional.add(name)
    return result


class _Mapper:
    """Adds one field after the other to a `BridgeMapping`."""

    def __init__(self, context: PathContext) -> None:
        self.context = context
        self.result = BridgeMapping()

    def enabled_fields(self, table: str, content: Mapping[str, object]) -> list[Field]:
        """Return the fields of `table`, except those that Bridge ignores because the table's switch is false."""
        fields = [Field(table, key, given) for key, given in content.items()]
        switch = SWITCHES.get(table)
        if not any(plain_key(each.name) == switch and flag_of(each.given) is False for each in fields):
            return fields
        unused = set(TABLES[table]) - {switch}
        for field in fields:
            if plain_key(field.name) in unused:
                self.ignore(field, f"{table}.{switch} is false")
        return [field for field in fields if plain_key(field.name) not in unused]

    def add(self, field: Field) -> None:
        name = plain_key(field.name)
        given = "off" if field.given is None else field.given
        is_off = str(given).strip().lower() in OFF_WORDS or whole_number_of(given) == 0
        if name in KNOBS or name in RENAMED:
            self.set(
                RENAMED.get(name, name), "off" if is_off and field.table and name in _ZERO_IS_OFF else given, field
            )
        elif name in IGNORED:
            self.ignore(field, IGNORED[name])
        elif name in REFUSED:
            if not is_off:
                raise Unusable(f"{name} is not supported: {REFUSED[name]}", "leave it out")
        elif name in TRAINER_FLAGS:
            self.add_trainer_flag(name, field)
        elif name in ("enabled", "enable_ft_package", "enable_logging", "stop_if_detected"):
            if (flag := flag_of(given)) is None:
                raise Unusable(f"{name} must be true or false", example=True)
            self.add_switch(name, flag, field)
        elif name in FIELDS:
            self.add_checkpoint_field(name, given, is_off, field)
        else:
            raise UnknownField(f"unknown setting {field.name}", "leave it out")

    def add_trainer_flag(self, name: str, field: Field) -> None:
        if flag_of(field.given) is not TRAINER_FLAGS[name]:
            raise Unusable(f"{name} takes effect only in the training script", "move it to the script")
        self.ignore(field, "the training script decides what is saved and loaded")

    def add_switch(self, name: str, flag: bool, field: Field) -> None:
        match name, field.table, flag:
            case "enabled", "nvrx_straggler", _:
                self.set("straggler_detection", flag, field)
            case "enabled", "inprocess_restart", False:
                self.set("restart_mode", "process", field)
            case "enabled", _, False:
                rule = "enabled = false must name the feature that it turns off"
                raise Unusable(
                    rule, "leave it out, or put it below [inprocess_restart] or [nvrx_straggler] in the file"
                )
            case "enable_ft_package", _, False:
                self.ignore(field, "section and heartbeat timeouts apply whenever the trainer uses them")
            case "enable_logging", _, False:
                self.ignore(field, _SCRIPTS_LOGGER)
            case "stop_if_detected", _, _ if flag or self.result.values.get("on_straggler") != "swap":
                self.set("on_straggler", "stop" if flag else "log", field)
                if not flag:
                    self.result.optional.add("on_straggler")
            case _:
                pass  # the field asks for what perdure does by default

    def add_checkpoint_field(self, name: str, given: object, is_off: bool, field: Field) -> None:
        values = self.result.values
        word = str(given).strip().lower()
        if name == "ckpt_format" and word != "torch_dist":
            raise Unusable("ckpt_format must be torch_dist, the only format that perdure writes", "write", "torch_dist")
        if name == "load" and not is_off:
            load = directory_of(name, given, self.context)
            save = values.get(SAVE)
            if load is None or load.rstrip("/") != str(save).rstrip("/"):
                rule = "load must equal save, because a job resumes from its save directory"
                raise Unusable(rule, "leave it out, and put a checkpoint there with `perdure checkpoints copy`")
        if name == "non_persistent_ckpt_type":
            if word != "local" and not is_off:
                raise Unusable("non_persistent_ckpt_type must be local or off", "write", "local")
            if is_off == bool(values.get(LOCAL)):
                rule = f"non_persistent_ckpt_type must be local if {LOCAL} is set beside it, and off otherwise"
                raise Unusable(rule, "leave it out")
        if name == "replication_factor":
            self.add_replication_factor(given, field)

    def add_replication_factor(self, given: object, field: Field) -> None:
        """Bridge counts the node itself among the holders of a checkpoint, and `replication` counts only the others."""
        factor = whole_number_of(given)
        switch = self.result.fields.get("replication")
        if factor is None or factor < 1:
            raise Unusable("replication_factor must be a whole number, 1 or more", example=2)
        if switch is None or flag_of(switch.given) is False:
            self.ignore(field, "replication is not true beside it")
            return
        if flag_of(switch.given) and whole_number_of(switch.given) is None:
            del self.result.values["replication"]
        self.set("replication", factor - 1, field)

    def set(self, name: str, given: object, field: Field) -> None:
        """Record the value of the setting `name`. Raises Unusable if another field has given it another value."""
        knob = KNOBS[name]
        result = self.result
        _refuse_settings_as_sections(given if name == "rank_section_timeouts" else None)
        value = parse(knob, given, context=self.context)
        if result.values.setdefault(name, value) == value:
            result.fields[name] = field
        else:
            rule = f"{name} must have one value, but {result.fields[name]} makes it {knob.show(result.values[name])}"
            raise Unusable(rule, "leave out one of the two")

    def ignore(self, field: Field, why: str) -> None:
        self.result.ignored[str(field)] = why


def _refuse_settings_as_sections(table: object) -> None:
    """Raise Unusable if a table of section timeouts holds settings, as it does if they are below its header."""
    if not isinstance(table, dict):
        return
    names: list[str] = []
    for key, given in cast("dict[str, object]", table).items():
        if key in ("save", "load") and seconds_of(given) is not None:
            continue  # natural names for sections, and a duration is no directory
        name = plain_key(key)
        is_misspelled = "_" in name and difflib.get_close_matches(name[:100], KNOBS, n=1, cutoff=0.9)
        if name in KNOBS or name in FIELDS or is_misspelled:
            names.append(key)
    if names:
        rule = "a section must not have the name of a setting: TOML puts every line below a header into that table"
        raise Unusable(rule, f"move {', '.join(names)} above [rank_section_timeouts]")

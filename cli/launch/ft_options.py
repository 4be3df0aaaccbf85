"""Accepts the options that ft_launcher (nvidia-resiliency-ext 0.4.1 to 0.7.1) has beyond torchrun's.

Most are fields of ft_launcher's `FaultToleranceConfig`, which can also be set in a YAML file, although 0.7.1 reads
none. As in ft_launcher, the command line overrides that file.
"""

import argparse
import math
import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from ...protocol.config.documents import SAVE_AS_UTF8
from ...protocol.config.knobs import Value
from ...protocol.config.rules import ConfigurationError
from ...protocol.config.values import PathContext
from ...protocol.host.text import counted
from ...protocol.run_files.settings_files import SettingsFiles, YamlFile
from ...protocol.settings import LEAVE_SHARE, Settings
from .. import configuration
from .peer_options import PeerOption, ignoring, integer, refusal, seconds, set_setting

TIMEOUTS = (
    "rank_section_timeouts",
    "rank_out_of_section_timeout",
    "initial_rank_heartbeat_timeout",
    "rank_heartbeat_timeout",
)
"""The fields that are perdure settings of the same name."""

_HEALTH = "perdure checks each node's GPUs, NVLinks and NICs at the start and after faults (gpu_health_check)"
_LINKS = "perdure finds each GPU's ports in /sys, and moves ranks off a failed one after a fault (gpu_health_check)"
_STORAGE = "perdure tests the checkpoint directories at the start, and `perdure doctor` checks the storage"
_MEMORY = "perdure waits for the old processes to exit, and does not poll the GPU's memory"
_PROGRESS = "any new step or checkpoint that perdure sees counts as progress, and so does a round of ten minutes"
_ATTRIBUTION = "the controller finds and logs the root cause of each fault itself"
_CYCLES = "`perdure inspect --json` gives the history of rounds"
_FUNNEL = "perdure runs no log server, and the controller writes the job's log to the run directory"
_STACKS = "perdure collects the ranks' stacks at a hang itself, and writes them to the run directory"

_TIMEOUT_DUMP = (
    *("enabled", "tools", "sections", "local_root", "capture_timeout", "max_capture_bytes"),
    *("poll_interval", "upload_attempts", "shutdown_grace"),
    *("pyspy", "gdb", "gdb_command_file", "cuda_gdb", "cuda_gdb_command_file", "cuda_gdb_mode"),
)
_LOG_SERVER = (
    *("enable_log_server", "log_aggregator_count", "log_leaf_max_queue_chunks"),
    *("log_server_port", "log_server_log_prefix", "log_server_graceful_shutdown_timeout"),
)
_WITH_VARIABLE = ("per_cycle_applog_prefix", "nvrx_logfile", *_LOG_SERVER)
"""The `--ft-NAME` options that take their default from a `PET_*` variable."""

IGNORED = {
    "workload_check_interval": "a rank is checked whenever one of its timeouts is due",
    "restart_check_interval": "nothing polls for restarts",
    "rank_termination_signal": "a hung rank gets SIGTERM, and SIGKILL after termination_grace_time",
    "log_level": "the run directory always has the full log",
    "num_warmup_iterations": "the first runs of each section have section_warmup_timeout",
    "skip_section_response": "sections and heartbeats are written to shared memory, and never wait for a response",
    "rdzv_impl": "the controller assigns the ranks",
    "use_infra_group_rank": "ranks follow --node-rank or Slurm's task order, and a node keeps them across restarts",
    "numa_bind_strict": "perdure binds no memory; --numa-binding=node binds each rank to the CPUs near its GPU",
    "check_remaining_processes": "perdure always kills a rank's remaining processes, and logs those that survive",
    "install_exception_hook": "perdure logs each rank's exception, and kills a rank that does not exit (exit_timeout)",
    "nvrx_logfile": "the controller writes the job's log to the run directory",
    "node_health_check_interval": _HEALTH,
    **dict.fromkeys(("enable_nic_monitor", "enable_nic_healthcheck"), _LINKS),
    **dict.fromkeys(("pci_topo_file", "link_down_path_template", "link_state_path_template"), _LINKS),
    **dict.fromkeys(("enable_dist_storage_healthcheck", "storage_health_check_path"), _STORAGE),
    **dict.fromkeys(("gpu_memory_reclaim_timeout", "gpu_memory_tolerance_mb", "gpu_memory_poll_interval"), _MEMORY),
    **dict.fromkeys(("min_progress_iterations", "checkpoint_iteration_file"), _PROGRESS),
    **dict.fromkeys(("cycle_info_dir", "cycle_info_job_id"), _CYCLES),
    **{f"attribution_{name}": _ATTRIBUTION for name in ("endpoint", "startup_timeout", "analysis_backend")},
    **{f"attribution_{name}": _ATTRIBUTION for name in ("stop_action", "log_level", "export_url", "compute_timeout")},
    **{f"attribution_llm_{name}": _ATTRIBUTION for name in ("api_key_file", "base_url", "model")},
    **dict.fromkeys(_LOG_SERVER, _FUNNEL),
    **{f"timeout_dump_{name}": _STACKS for name in _TIMEOUT_DUMP},
}
"""Why each `--ft-NAME` option has no meaning in perdure."""
IGNORED_KEYS = IGNORED | {"storage_healthcheck_path": _STORAGE, "timeout_dump": _STACKS}
"""The same for the keys of the YAML file."""

FIELDS = (
    *TIMEOUTS,
    "safety_factor",
    "segment",
    "max_no_progress_cycles",
    "node_health_check_endpoint",
    "segment_health_check_dir",
)
"""The keys of the YAML file that have an effect."""

BEFORE_SPARES = (
    *TIMEOUTS,
    *("safety_factor", "workload_check_interval", "restart_check_interval", "rank_termination_signal", "log_level"),
    *("node_health_check_interval", "enable_nic_monitor", "pci_topo_file", "link_down_path_template"),
    *("skip_section_response", "use_infra_group_rank", "rdzv_impl", "restart_policy", "cfg_path", "ignore_missing_cfg"),
)
"""The `--ft-NAME` options of ft_launcher 0.5 and older, which trains on all nodes of a range, as torchrun does."""

SECTION = "fault_tolerance"
MAX_BYTES = 256 << 10
MAX_VALUES = 200_000
MAX_DEPTH = 64
MAX_CHARACTERS = 4 << 20
"""The length of all keys and values together, with the aliases expanded."""
MAX_DIGITS = 1000
"""Python refuses to print an integer of over 4,300 decimal digits, which fewer hexadecimal ones can give."""


def _field(name: str, *aliases: str) -> PeerOption:
    """Return the option `--ft-NAME`, with all spellings that some version of ft_launcher has for such options."""
    dashed = name.replace("_", "-")
    spellings = (f"--ft-param-{name}", f"--ft-param-{dashed}", f"--ft_param_{name}", *aliases)
    has_variable = name in _WITH_VARIABLE
    return PeerOption(f"ft-{dashed}", ignored=IGNORED.get(name, ""), aliases=spellings, has_variable=has_variable)


OPTIONS = (
    PeerOption(
        "ft-cfg-path",
        metavar="FILE",
        help="Read the timeouts from the fault_tolerance section of a YAML file. The --ft-* options override them.",
        aliases=("--fault-tol-cfg-path",),
    ),
    PeerOption("ft-ignore-missing-cfg", None, aliases=("--ignore-missing-fault-tol-cfg",), has_variable=False),
    PeerOption("term-timeout", seconds),
    PeerOption("workers-stop-timeout", seconds),
    PeerOption("ft-no-restart-exit-code", integer, has_variable=False),
    _field("restart_policy", "--restart-policy", "--restart_policy"),
    *map(_field, (*FIELDS, "per_cycle_applog_prefix", *IGNORED)),
)


def apply(args: argparse.Namespace, environ: Mapping[str, str]) -> list[str]:
    """Set perdure's options from ft_launcher's, and return the lines to print. Raises ConfigurationError."""
    fields = {name: (text, f"--ft-{name}") for name in FIELDS if (text := getattr(args, f"ft_{name}")) is not None}
    lines = list(_read_file(args, fields))
    _apply_timeouts(args, environ, fields)
    if (cycles := _number(fields, "max_no_progress_cycles")) > 0:
        restarts = max(int(cycles) - 1, 1)  # 0 would end the job at any fault, even after progress
        if args.max_restarts is None or not 0 <= args.max_restarts < restarts:
            set_setting(args, "num_in_job_restarts", restarts, fields["max_no_progress_cycles"][1])
    if (segment := int(_number(fields, "segment"))) > 0:
        lines.append(_apply_segment(args, segment, fields["segment"][1]))
    lines += _apply_node_range(args, environ, fields)
    _apply_health_checks(args, environ, fields)
    if factor := _number(fields, "safety_factor"):
        set_setting(args, "safety_factor", factor, fields["safety_factor"][1])
    if args.ft_restart_policy is not None:
        lines.append(_check_restart_policy(args))
    if prefix := args.ft_per_cycle_applog_prefix:
        directory = os.path.abspath(prefix.removesuffix(".log"))
        set_setting(args, "monitor_process_logdir", directory, "--ft-per-cycle-applog-prefix")
        where = args.monitor_process_logdir
        lines.append(f"--ft-per-cycle-applog-prefix: each process's output is copied to its own files in {where}")
    if args.ft_ignore_missing_cfg and not args.ft_cfg_path:
        lines.append(ignoring("--ft-ignore-missing-cfg", "perdure needs no configuration file"))
    return lines


Fields = dict[str, tuple[object, str]]
"""The value and the source of each field that the user has set."""


def _read_file(args: argparse.Namespace, fields: Fields) -> Iterator[str]:
    """Set `args.ft_file`, add its values that `fields` lacks, and yield a line for each key that is ignored."""
    args.ft_file = None
    if not (path := args.ft_cfg_path):
        return
    kept: SettingsFiles | None = getattr(args, "kept_files", None)
    if kept is not None and kept.yaml is not None and kept.yaml.path == os.path.abspath(path):
        file = kept.yaml
    else:
        section = None if args.ft_ignore_missing_cfg and not os.path.lexists(path) else read_section(Path(path))
        if not section:
            yield ignoring(path, "there is no such file, or it has no fault_tolerance section")
        for name, value in (section or {}).items():
            if name not in FIELDS and value is not None:
                why = IGNORED_KEYS.get(name, "perdure has no such setting in that file")
                yield ignoring(f"{name!r:.80} in {path}", why)
        file = yaml_file(Path(path), section or {})
    args.ft_file = file
    for name, value in file.fields.items():
        fields.setdefault(name, (value, f"{path}: {name}"))


def yaml_file(path: Path, section: Mapping[str, object]) -> YamlFile:
    """Return what a job keeps of the file's section. Raises UnreadableConfiguration if a value is too long."""

    def text_of(value: object) -> str | None:
        return None if _is_none(value) else str(value)

    fields: dict[str, str | dict[str, str | None] | None] = {}
    for name in filter(section.__contains__, FIELDS):
        value = section[name]
        if isinstance(value, dict):
            fields[name] = {str(key): text_of(limit) for key, limit in cast("dict[object, object]", value).items()}
        else:
            fields[name] = text_of(value)
    configuration.check_size(str(path), fields)
    return YamlFile(os.path.abspath(path), fields)


def values_in(file: YamlFile) -> dict[str, Value]:
    """Return the file's timeouts as settings, and its other fields as text. Raises ConfigurationError."""
    timeouts = {name: text for name in TIMEOUTS if name in file.fields and (text := _timeout(name, file.fields[name]))}
    builder = configuration.ConfigurationBuilder()
    builder.add(configuration.file_source(file.path), timeouts, PathContext())
    if builder.wrong:
        raise ConfigurationError(builder.wrong)
    return {name: str(value) for name, value in file.fields.items() if name not in TIMEOUTS} | builder.values


def _apply_timeouts(args: argparse.Namespace, environ: Mapping[str, str], fields: Fields) -> None:
    for name in TIMEOUTS:
        if name in fields and (value := _timeout(name, fields[name][0])):
            set_setting(args, name, value, fields[name][1])
    if args.term_timeout is not None:
        set_setting(args, "preempt_time", f"{args.term_timeout / LEAVE_SHARE:g}", "--term-timeout")
    if args.workers_stop_timeout is not None:
        _apply_stop_timeout(args, environ)


def _is_none(value: object) -> bool:
    """Whether `value` turns a field off. YAML reads an unquoted `off` as False."""
    return value is None or value is False or (isinstance(value, str) and value.strip().lower() in ("", "null", "none"))


def _timeout(name: str, value: object) -> str:
    """Convert an ft_launcher timeout, such as `setup:600,step:null`, to perdure's syntax; empty if it sets nothing."""
    if name != "rank_section_timeouts":
        return "off" if _is_none(value) else str(value)
    if _is_none(value):
        return ""
    if isinstance(value, dict):
        pairs = list(cast("dict[object, object]", value).items())
    else:
        pairs = [part.replace(":", "=", 1).partition("=")[::2] for part in str(value).split(",")]
    return ",".join(f"{section}={'off' if _is_none(limit) else limit}" for section, limit in pairs)


def _number(fields: Fields, name: str) -> float:
    """Return the value of a numeric field, or 0 if it is not set."""
    value, source = fields.get(name, (None, ""))
    try:
        number = 0.0 if _is_none(value) else float(str(value))
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise refusal(f"{source} = {value}", f"{name} must be a number", "write a number, or leave it out")
    return number


def _apply_stop_timeout(args: argparse.Namespace, environ: Mapping[str, str]) -> None:
    """Set `termination_grace_time`, and extend the default `barrier_timeout` if that would be too short for it."""
    grace_s = args.workers_stop_timeout
    barrier_s = Settings().barrier_timeout
    if grace_s >= barrier_s and "barrier_timeout" not in configuration.load(args, environ, Path.cwd()).sources:
        set_setting(args, "barrier_timeout", grace_s + barrier_s, "--workers-stop-timeout")
    set_setting(args, "termination_grace_time", grace_s, "--workers-stop-timeout")


def _apply_segment(args: argparse.Namespace, segment: int, source: str) -> str:
    set_setting(args, "world_size_multiple_of", segment * args.nproc, source)
    set_setting(args, "segment_size", segment * args.nproc, source)
    return f"{source}: ranks are placed in whole segments of {args.segment_size} within one NVLink domain"


def _apply_node_range(args: argparse.Namespace, environ: Mapping[str, str], fields: Fields) -> list[str]:
    """Train on MIN nodes and keep the others as hot spares, if the command is for an ft_launcher that does so."""
    least, most = args.nnodes or (0, 0)
    source = _sign_of_spares(args, fields)
    if least == most or source is None:
        return []
    if "active_world_size" in configuration.load(args, environ, Path.cwd()).sources:
        return []
    set_setting(args, "active_world_size", least * args.nproc, source)
    text = f"--nnodes={least}:{most} trains on {counted(least, 'node')} and keeps the others as hot spares"
    return [f"{text}, as does an ft_launcher with {source}"]


def _sign_of_spares(args: argparse.Namespace, fields: Fields) -> str | None:
    """Return an option that only ft_launcher's barrier rendezvous goes with. That is the default from 0.6 on."""
    if args.ft_rdzv_impl == "legacy":
        return None
    if args.ft_rdzv_impl == "barrier":
        return "--ft-rdzv-impl=barrier"
    for option in OPTIONS:
        is_newer = option.dest.startswith("ft_") and option.dest.removeprefix("ft_") not in BEFORE_SPARES
        if is_newer and getattr(args, option.dest) is not None:
            return option.flags[0]
    return next((source for name, (_, source) in fields.items() if name not in BEFORE_SPARES), None)


def _apply_health_checks(args: argparse.Namespace, environ: Mapping[str, str], fields: Fields) -> None:
    """Add ft_launcher's external health checks to `node_health_command`."""
    commands: list[str] = []
    directory, _ = fields.get("segment_health_check_dir", (None, ""))
    if not _is_none(directory):
        # A file with contents marks the segment as bad. The segment then loses its first node, as under ft_launcher.
        name = "segment_health_check.${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}.${SLURM_ARRAY_TASK_ID:-$SLURM_JOB_ID}"
        commands.append(f'test "$SLURM_PROCID" != 0 || ! grep -s "" {shlex.quote(str(directory))}/{name}')
    endpoint, _ = fields.get("node_health_check_endpoint", (None, ""))
    if not _is_none(endpoint):  # last, so that a missing service hides no other check
        commands.append(shlex.join([sys.executable, "-Pm", "perdure.integrations.nvrx.node_health", str(endpoint)]))
    if not commands:
        return
    if own := configuration.load(args, environ, Path.cwd()).settings.node_health_command:
        commands.insert(0, f"eval {shlex.quote(own)}")
    args.node_health_command = " && ".join(f"({command})" for command in commands)
    args.translated["node_health_command"] = "ft_launcher's health checks"


def _check_restart_policy(args: argparse.Namespace) -> str:
    given = f"--ft-restart-policy={args.ft_restart_policy}"
    if args.ft_restart_policy not in ("any-failed", "min-healthy"):
        raise refusal(given, "the policy must be any-failed or min-healthy", "leave the option out")
    least, most = args.nnodes or (0, 0)
    if args.ft_restart_policy == "min-healthy" and least < most:  # with a fixed size, both policies are the same
        rule = f"with --nnodes={least}:{most} the healthy nodes would keep running, but perdure restarts all ranks"
        raise refusal(given, rule, "leave the option out if all ranks may restart after a fault")
    return ignoring(given, "a fault on any rank always restarts all ranks")


def read_section(path: Path) -> dict[str, object] | None:
    """Return the first `fault_tolerance` section in the file, or None if it has none.

    The section may be nested anywhere, because the file is often a trainer's whole configuration. YAML aliases let a
    small file expand to billions of values, so the expanded size is checked before any value is built.

    Raises:
        ConfigurationError: If the file cannot be read, is too large, or is not plain YAML.
    """
    import yaml  # only jobs with such a file pay for the import

    fix = "correct the file, or give the timeouts as --ft-* options"
    too_large = f"the file must have at most {MAX_BYTES >> 10} KiB, {MAX_VALUES:,} values and {MAX_DEPTH} levels"
    too_large += f", {MAX_CHARACTERS >> 20} MiB with its aliases expanded, and {MAX_DIGITS:,} digits in a number"
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES or not _is_small(cast("Any", yaml).compose(data, yaml.SafeLoader)):
            raise refusal(str(path), too_large, f"put the {SECTION} section into a file of its own")
        section = _find_section(yaml.safe_load(data))
    except OSError as error:
        raise refusal(str(path), f"the file must be readable: {error.strerror}", "correct --ft-cfg-path") from None
    except yaml.reader.ReaderError as error:
        rule = f"the file must be text in UTF-8, but at position {error.position} it is not: {error.reason}"
        raise refusal(str(path), rule, SAVE_AS_UTF8) from None
    except RecursionError:
        raise refusal(str(path), too_large, fix) from None
    except (
        yaml.YAMLError,
        ValueError,
        LookupError,
        AttributeError,
    ) as error:  # PyYAML's converters raise the last three
        why = " ".join(str(error).split())
        raise refusal(str(path), f"the file must be valid YAML without Python tags: {why:.300}", fix) from None
    if section is not None and not isinstance(section, dict):
        raise refusal(f"{path}: {SECTION}", "the section must consist of `name: value` lines", fix)
    return None if section is None else {str(k): v for k, v in cast("dict[object, object]", section).items()}


def _is_small(root: Any) -> bool:
    """Whether the graph of YAML nodes stays within the limits when its aliases are expanded."""
    waiting: list[tuple[Any, int]] = [] if root is None else [(root, 1)]
    count = characters = 0
    while waiting:
        node, depth = waiting.pop()
        if node.id == "scalar":
            characters += len(node.value)
            if node.tag.endswith(":int") and len(node.value) > MAX_DIGITS:
                return False
        else:
            children = [each for pair in node.value for each in pair] if node.id == "mapping" else node.value
            waiting += [(child, depth + 1) for child in children]
            count += len(children)
        if count > MAX_VALUES or depth > MAX_DEPTH or characters > MAX_CHARACTERS:
            return False
    return True


def _find_section(value: object) -> object:
    if isinstance(value, dict):
        mapping = cast("dict[object, object]", value)
        if SECTION in mapping:
            return mapping[SECTION]
        value = list(mapping.values())
    children = cast("list[object]", value) if isinstance(value, list) else []
    return next(filter(None, map(_find_section, children)), None)

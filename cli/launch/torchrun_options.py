"""Accepts torchrun's options and `PET_*` variables, so that existing command lines run unchanged.

`ft_options.py` has the further options of ft_launcher. docs/scripts.md lists the intended differences.
"""

import argparse
import os
import re
import shutil
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from ...protocol.host.gpus import count_gpus, torch_has_rocm
from ...protocol.host.interfaces import interface_addresses
from ...protocol.run_files.keys import given_source
from ...protocol.settings import LEAVE_SHARE
from ..options import Parser
from . import ft_options, log_options
from .peer_options import PeerOption, declare, ignoring, integer, read_variables, refusal, seconds, set_setting

RENDEZVOUS = {"join_timeout": "forming_timeout", "timeout": "forming_timeout", "last_call_timeout": "elastic_wait"}
"""Maps keys of --rdzv-conf to the equivalent settings."""

IGNORED_VARIABLES = {
    "TORCHELASTIC_ENABLE_FILE_TIMER": "perdure runs no timer server; output_timeout or RankMonitorClient detects hangs",
    "TORCHELASTIC_HEALTH_CHECK_PORT": "the agent runs no health check server",
}
"""Why each of torchrun's environment variables has no meaning in perdure."""

UNAVAILABLE = (signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD)
"""The signals that cannot be caught, or that the agent needs for itself."""

NO_RENDEZVOUS = "the controller assigns the ranks, without a rendezvous store"

WITHOUT_KEYS = (
    "without keys, the nodes must share the run directory. If they do not, run `perdure keys FILE` once, copy FILE to "
    "every node, and add --keys FILE"
)

# ---- values ---------------------------------------------------------------------------------------------------


def ranks(text: str) -> int:
    """Parse a number of ranks. `gpu`, `cpu` and `auto` count this node's devices."""
    with suppress(ValueError):
        return int(text)
    if text not in ("gpu", "cpu", "auto"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of ranks, gpu, cpu or auto")
    gpus = visible_gpus(os.environ, os.listdir("/dev"))
    if text == "gpu" and not gpus:
        raise argparse.ArgumentTypeError("no GPU is visible on this node")
    return gpus if gpus and text != "cpu" else len(os.sched_getaffinity(0))


def visible_gpus(environ: Mapping[str, str], devices: Sequence[str]) -> int:
    """Return the number of GPUs that the installed torch can use. `devices` lists the names in /dev."""
    # Many CPUs include an AMD GPU, which only a ROCm build of torch uses.
    return count_gpus(environ, [name for name in devices if name != "kfd" or torch_has_rocm()])


def node_range(text: str) -> tuple[int, int]:
    """Parse `N` or `MIN:MAX` into the minimum and maximum number of nodes."""
    with suppress(ValueError):
        least, *most = map(int, text.split(":", 1))
        if 0 < least <= (most or [least])[0]:
            return least, max([least, *most])
    raise argparse.ArgumentTypeError(f"{text!r} is neither N nor MIN:MAX")


def rendezvous(text: str) -> dict[str, str]:
    """Parse --rdzv-conf, which has the form `key=value,key=value`."""
    pairs = [part.partition("=") for part in text.strip("'\"").split(",") if part.strip()]
    if not all(name.strip() and value.strip() for name, _, value in pairs):
        raise argparse.ArgumentTypeError(f"{text!r} does not have the form key=value,key=value")
    return {name.strip(): value.strip() for name, _, value in pairs}


def signals(text: str) -> tuple[signal.Signals, ...]:
    """Parse a comma-separated list of signal names."""
    known = {each.name: each for each in signal.Signals if each not in UNAVAILABLE}
    names = [name.strip().upper() for name in text.split(",") if name.strip()]
    if unknown := [name for name in names if name not in known]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not a signal that can stop a job, such as SIGUSR1")
    return tuple(known[name] for name in names)


# ---- the options ----------------------------------------------------------------------------------------------

OPTIONS = (
    PeerOption(
        "nnodes",
        node_range,
        "N",
        "Train on exactly N nodes. With MIN:MAX, train on at least MIN nodes if no more join or nodes are lost.",
    ),
    PeerOption("nproc-per-node", ranks, "N", "torchrun's name for --nproc."),
    PeerOption("node-rank", integer, "K", "Index of this node in the job. Node 0 starts the controller."),
    PeerOption("standalone", None, help="Run a single-node job."),
    PeerOption(
        "rdzv-endpoint",
        str,
        "HOST:PORT",
        "Start the controller on HOST, unless --node-rank is given. With keys, nodes join it at this address.",
    ),
    PeerOption("master-addr"),
    PeerOption("master-port", integer),
    PeerOption("rdzv-id"),
    PeerOption("rdzv-backend"),
    PeerOption("rdzv-conf", rendezvous),
    PeerOption("max-restarts", integer),
    PeerOption("shutdown-timeout", seconds),
    PeerOption("module", None, help="Run COMMAND as a Python module, like python -m.", aliases=("-m",)),
    PeerOption("no-python", None),
    PeerOption("run-path", None),
    PeerOption("role"),
    PeerOption("virtual-local-rank", None),
    PeerOption("signals-to-handle", signals),
    PeerOption("local-addr"),
    *log_options.OPTIONS,
    PeerOption("monitor-interval", ignored="process exits are detected immediately, without polling"),
    PeerOption("exit-barrier-timeout", ignored="an agent stays until the job ends; see completion_timeout"),
    PeerOption("start-method", ignored="ranks are started by exec, or forked from a server that has imported torch"),
    PeerOption("event-log-handler", ignored="the controller writes all events to the run directory, as JSON"),
    PeerOption(
        "logs-specs", ignored="perdure loads no plugins; use --log-dir, --tee or --redirects", has_variable=False
    ),
    PeerOption("numa-binding", has_variable=False),
)


def add_arguments(parser: Parser) -> None:
    text = (
        "Existing command lines run unchanged, and PET_* variables give the defaults as in torchrun. Options such as "
        "--rdzv-id and --max-restarts, which have an equivalent here, are not listed."
    )
    parser.abbreviated = [flag for option in OPTIONS for flag in option.flags]
    declare(parser, "options of torchrun and ft_launcher", text, (*OPTIONS, *ft_options.OPTIONS))


# ---- translation to perdure's options -------------------------------------------------------------------------


def apply(args: argparse.Namespace, environ: Mapping[str, str]) -> list[str]:
    """Set the options that place the job from torchrun's. An explicitly given perdure option takes precedence.

    `apply_settings` does the rest, once the run directory has shown which version of the settings files applies.

    Returns:
        The lines to print, mostly about options that are ignored.

    Raises:
        ConfigurationError: If a value is invalid, or if ignoring an option would change the job's result.
    """
    lines = read_variables(args, environ, (*OPTIONS, *ft_options.OPTIONS))
    if args.nproc is None:
        args.nproc = 1 if args.nproc_per_node is None else args.nproc_per_node
    if args.nnodes and args.nnodes[0] > 1 and (args.standalone or args.agents == 1):
        alone = "--standalone" if args.standalone else "--agents 1"
        rule = f"the job needs {args.nnodes[0]} nodes, but with {alone} each node would train alone"
        raise refusal(f"--nnodes={args.nnodes[0]} {alone}", rule, f"leave out {alone}, or write --nnodes=1")
    if args.standalone:
        args.nnodes = args.nnodes and (1, 1)
        args.node_rank = None
        args.rdzv_backend = args.rdzv_endpoint = args.master_addr = None
    if args.agents is None:
        args.agents = 1 if args.standalone else args.nnodes and args.nnodes[1]
    args.job = args.job or args.rdzv_id
    lines += _apply_rendezvous(args, environ)
    if args.config and args.config.lower().endswith((".yaml", ".yml")) and not args.ft_cfg_path:
        args.ft_cfg_path = args.config
        args.config = None
    args.logs = log_options.apply(args, environ)
    lines += [ignoring(name, why) for name, why in IGNORED_VARIABLES.items() if environ.get(name, "0") != "0"]
    if args.module and args.no_python and not args.run_path:
        raise refusal("--module --no-python", "only Python can run a module", "leave out one of the two")
    return lines


def apply_settings(args: argparse.Namespace, environ: Mapping[str, str]) -> list[str]:
    """Set perdure's settings from the options of torchrun and ft_launcher. Returns and raises as `apply` does."""
    lines = ft_options.apply(args, environ)
    set_setting(args, "num_in_job_restarts", args.max_restarts, "--max-restarts")
    _apply_shutdown_timeout(args, environ)
    return lines


def _apply_shutdown_timeout(args: argparse.Namespace, environ: Mapping[str, str]) -> None:
    """Set `preempt_time` so that the ranks get the time of --shutdown-timeout, or of its variable, to exit."""
    limit_s = args.shutdown_timeout
    source = "--shutdown-timeout"
    if limit_s is None and (text := environ.get(source := "TORCH_ELASTIC_SHUTDOWN_TIMEOUT")):
        try:
            limit_s = seconds(text)
        except argparse.ArgumentTypeError as error:
            raise refusal(f"{source}={text}", str(error), "correct or unset the variable") from None
    if limit_s is not None:
        set_setting(args, "preempt_time", f"{limit_s / LEAVE_SHARE:g}", source)


def _apply_rendezvous(args: argparse.Namespace, environ: Mapping[str, str]) -> list[str]:
    """Set the timeouts of --rdzv-conf, and `args.endpoint`, which names the node that starts the controller."""
    lines: list[str] = []
    args.rdzv_conf = args.rdzv_conf or dict[str, str]()
    for key, value in sorted(args.rdzv_conf.items()):  # join_timeout takes precedence over timeout
        if key in RENDEZVOUS:
            set_setting(args, RENDEZVOUS[key], value, f"--rdzv-conf {key}")
        elif key != "is_host":
            lines.append(ignoring(f"{key} in --rdzv-conf", NO_RENDEZVOUS))
    if args.rdzv_backend not in (None, "c10d", "static"):
        given = f"--rdzv-backend={args.rdzv_backend}"
        if (args.agents or 1) > 1 and args.node_rank is None and not args.master_addr:
            rule = "one of the job's nodes must start the controller, but that backend's endpoint is another server"
            raise refusal(given, rule, "leave out --rdzv-backend, and name one of the nodes in --rdzv-endpoint")
        lines.append(ignoring(f"{given} and its endpoint", NO_RENDEZVOUS))
        args.rdzv_endpoint = None
    args.endpoint = args.rdzv_endpoint or args.master_addr or None
    has_no_keys = not (args.plain_text or given_source(environ))  # see joining.py
    if has_no_keys and args.endpoint and (args.agents or 1) > 1 and "SLURM_JOB_ID" not in environ:
        lines.append(WITHOUT_KEYS)
    if has_no_keys and args.master_port is not None:
        lines.append(ignoring(f"--master-port {args.master_port}", "each round picks its own free MASTER_PORT"))
    return lines


def local_address(args: argparse.Namespace) -> str:
    """Return the IP address for --local-addr, or an empty string without that option. Raises ConfigurationError."""
    if not args.local_addr:
        return ""
    try:
        found = socket.getaddrinfo(args.local_addr.strip("[]"), None)
    except (OSError, UnicodeError) as error:
        rule = f"the name must resolve to an address of this node: {error}"
        raise refusal(f"--local-addr {args.local_addr}", rule, "correct the name, or leave the option out") from None
    return str(min(found, key=lambda each: each[0] != socket.AF_INET)[4][0])


def check_virtual_local_rank(args: argparse.Namespace, environ: Mapping[str, str], *, is_unmodified: bool) -> None:
    """Raise ConfigurationError if --virtual-local-rank is given but cannot give each rank one GPU."""
    visible = environ.get("CUDA_VISIBLE_DEVICES")
    if args.virtual_local_rank and not is_unmodified:
        rule = "a resilient function selects its GPU by round.local_rank, and must therefore see all GPUs of its node"
        raise refusal("--virtual-local-rank", rule, "leave the option out")
    if args.virtual_local_rank and visible is not None and len(visible.split(",")) < args.nproc:
        given = f"--virtual-local-rank with {args.nproc} ranks and CUDA_VISIBLE_DEVICES={visible}"
        raise refusal(given, "each rank needs a GPU of its own", "start fewer ranks, or list more GPUs")


def check_node_rank(args: argparse.Namespace, *, alone: bool) -> None:
    """Raise ConfigurationError if a later node of a job would train alone. The c10d backend disregards the index."""
    if alone and args.node_rank and args.rdzv_backend != "c10d":
        rule = "a job of one node has only node 0, so this node would train alone"
        raise refusal(f"--node-rank={args.node_rank}", rule, "give the number of nodes with --nnodes")


def min_agents(args: argparse.Namespace) -> int:
    """Return the smallest number of nodes with which `--nnodes` lets the job train, or 0 without that option."""
    return min(args.nnodes[0], args.agents) if args.nnodes else 0


def names_leader(args: argparse.Namespace) -> bool:
    """Whether the options determine which node starts the controller of a multi-node job."""
    return "is_host" in args.rdzv_conf or args.node_rank is not None or args.endpoint is not None


def leads(args: argparse.Namespace) -> bool:
    """Whether this node starts the controller of a multi-node job."""
    if "is_host" in args.rdzv_conf:
        return args.rdzv_conf["is_host"].lower() in ("1", "true", "t", "yes", "y")
    if args.node_rank is not None:
        return args.node_rank == 0
    return args.endpoint is not None and is_here(args.endpoint)


def is_here(endpoint: str) -> bool:
    """Whether `host:port` refers to this host."""
    host = re.sub(r":\d+$", "", endpoint).strip("[]")
    if host in ("localhost", socket.gethostname(), socket.getfqdn()) or host.startswith(f"{socket.gethostname()}."):
        return True  # without a lookup, because the name of a new pod resolves only after a while
    ours = {"127.0.0.1", "::1", *interface_addresses()}
    with suppress(OSError):
        return any(str(found[4][0]) in ours for found in socket.getaddrinfo(host, None))
    return False


def python_of(environ: Mapping[str, str]) -> list[str]:
    return [environ.get("PYTHON_EXEC") or sys.executable, "-u"]


def command_of(args: argparse.Namespace, environ: Mapping[str, str]) -> list[str]:
    """Return the command that each rank runs. As in torchrun, a script or module is run with Python."""
    is_command = args.program[:1] == ["--"]
    words: list[str] = args.program[is_command:]
    python = python_of(environ)
    if not words or (args.no_python and not args.run_path):
        return words
    if args.module and not args.run_path:
        return [*python, "-m", *words]
    as_torchrun = not is_command and any(getattr(args, option.dest) for option in OPTIONS)
    return [*python, *words] if args.run_path or _is_python_script(words[0], as_torchrun=as_torchrun) else words


def _is_python_script(path: str, *, as_torchrun: bool) -> bool:
    """Whether `path` is run with Python, which also runs a file of any name, a directory and a zip file.

    as_torchrun: the command line is torchrun's, which disregards the `#!` line of a `.py` file.
    """
    is_named = path.endswith(".py")
    if "/" not in path and not is_named and shutil.which(path):
        return False
    if os.path.isdir(path):
        return os.path.isfile(os.path.join(path, "__main__.py"))
    if not os.path.isfile(path):
        return False
    if is_named and (as_torchrun or "/" not in path):
        return True
    try:
        with open(path, "rb") as file:
            start = file.readline(256)
    except OSError:
        return False
    if start.startswith(b"#!") and "/" in path and os.access(path, os.X_OK):
        return False
    is_other_program = start.startswith(b"\x7fELF") or (start.startswith(b"#!") and b"python" not in start)
    return is_named or not (is_other_program or path.endswith(".sh"))

"""Accepts torchrun and ft_launcher options, so that existing command lines run unchanged.

Each option is an alias of a perdure option or sets several of them. Options that would have no effect are rejected with
advice in `bin/options.py`.
"""

import argparse
import os
import re
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

from ...protocol.host.interfaces import interface_addresses

CLIENT_KNOBS = (
    "rank_section_timeouts",
    "rank_out_of_section_timeout",
    "initial_rank_heartbeat_timeout",
    "rank_heartbeat_timeout",
)
"""Settings that ft_launcher spells `--ft-NAME`."""

LAST_CALL = "30"
"""Seconds that torchrun waits for more nodes once the minimum number has joined."""

RENDEZVOUS = {"join_timeout": "forming_timeout", "timeout": "forming_timeout", "last_call_timeout": "elastic_wait"}
"""Maps keys of --rdzv-conf to the equivalent settings."""


def spellings(*names: str) -> list[str]:
    """Return each option spelled with dashes and with underscores, because torchrun and ft_launcher accept both."""
    return list(dict.fromkeys(flag for name in names for flag in (f"--{name}", f"--{name.replace('-', '_')}")))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "options of torchrun and ft_launcher",
        "Existing command lines run unchanged. Aliases such as --nproc-per-node and --max-restarts are not listed.",
    )

    def alias(dest: str, *names: str, type: Callable[[str], object] = str) -> None:
        """Add hidden aliases for an existing option."""
        group.add_argument(*names, dest=dest, type=type, default=argparse.SUPPRESS, help=argparse.SUPPRESS)

    alias("nproc", *spellings("nproc-per-node"), type=ranks)
    alias("job", *spellings("rdzv-id"))
    alias("num_in_job_restarts", *spellings("max-restarts"))
    alias("monitor_process_logdir", *spellings("log-dir"))
    for knob in CLIENT_KNOBS:
        alias(knob, *spellings(f"ft-{knob.replace('_', '-')}"), f"--ft-{knob}", f"--ft-param-{knob}", type=limit)
    nodes = "Same as --agents. With MIN:MAX, start with at least MIN nodes if no more join."
    group.add_argument("--nnodes", type=node_range, metavar="N", help=nodes)
    first = "Index of this node in the job. Node 0 starts the controller."
    group.add_argument(*spellings("node-rank"), type=int, metavar="K", help=first)
    group.add_argument("--standalone", action="store_true", help="Run a single-node job.")
    endpoint = "Start the controller on HOST, unless --node-rank is given."
    group.add_argument(*spellings("rdzv-endpoint", "master-addr"), dest="endpoint", metavar="HOST", help=endpoint)
    group.add_argument(*spellings("master-port"), type=int, help=argparse.SUPPRESS)
    group.add_argument(*spellings("rdzv-backend"), choices=["c10d", "static"], help=argparse.SUPPRESS)
    group.add_argument(*spellings("rdzv-conf"), type=rendezvous, default={}, help=argparse.SUPPRESS)
    group.add_argument("-m", "--module", action="store_true", help="Run COMMAND as a Python module, like python -m.")
    group.add_argument(*spellings("no-python"), action="store_true", help=argparse.SUPPRESS)


# ---- values ---------------------------------------------------------------------------------------------------


def ranks(text: str) -> int:
    """Parse a number of ranks. `gpu`, `cpu` and `auto` count this node's devices."""
    if text.isdigit():
        return int(text)
    if text not in ("gpu", "cpu", "auto"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of ranks, gpu, cpu or auto")
    gpus = visible_gpus(os.environ, os.listdir("/dev"))
    if text == "gpu" and not gpus:
        raise argparse.ArgumentTypeError("no GPU is visible on this node")
    return gpus if gpus and text != "cpu" else len(os.sched_getaffinity(0))


def visible_gpus(environ: Mapping[str, str], devices: Sequence[str]) -> int:
    """Return the number of GPUs that ranks can see. `devices` lists the names in /dev."""
    there = sum(bool(re.fullmatch(r"nvidia\d+", name)) for name in devices)
    chosen = environ.get("CUDA_VISIBLE_DEVICES")
    if chosen is None:
        return there
    names = [name.strip() for name in chosen.split(",")]
    wrong = next((i for i, name in enumerate(names) if name in ("", "-1", "NoDevFiles")), len(names))
    return min(there, wrong)  # CUDA ignores entries from the first invalid one on


def node_range(text: str) -> tuple[int, int]:
    """Parse `N` or `MIN:MAX` into the minimum and maximum number of nodes."""
    least, colon, most = text.partition(":")
    if not least.isdigit() or (colon and not most.isdigit()) or not 0 < int(least) <= int(most or least):
        raise argparse.ArgumentTypeError(f"{text!r} is neither N nor MIN:MAX")
    return int(least), int(most or least)


def limit(text: str) -> str:
    """Convert an ft_launcher timeout, such as `setup:600,step:180` or `null`, to perdure's syntax."""
    return "off" if text.lower() in ("null", "none") else text.replace(":", "=")


def rendezvous(text: str) -> dict[str, str]:
    """Parse torchrun's --rdzv-conf into values of the equivalent perdure settings."""
    found: dict[str, str] = {}
    for part in filter(None, text.split(",")):
        name, _, value = part.partition("=")
        if name.strip() not in RENDEZVOUS:
            known = ", ".join(RENDEZVOUS)
            raise argparse.ArgumentTypeError(
                f"{name.strip()} has no effect in perdure: leave it out (supported: {known})"
            )
        found[RENDEZVOUS[name.strip()]] = value.strip()
    return found


LAUNCHERS = frozenset({"torchrun", "ft_launcher", "torch.distributed.run", "torch.distributed.launch"})
"""Commands and modules that start ranks themselves."""


def launcher_in(command: Sequence[str]) -> str:
    """Return the name of another launcher that `command` runs, or an empty string."""
    words = [os.path.basename(word) for word in command[:1]]
    words += [word for flag, word in pairwise(command) if flag == "-m"]
    return next((word for word in words if word in LAUNCHERS), "")


# ---- translation to perdure's options -------------------------------------------------------------------------


def apply(args: argparse.Namespace) -> None:
    """Set perdure's options from torchrun's. An explicitly given perdure option takes precedence."""
    least, most = args.nnodes or (0, 0)
    if args.agents is None:
        args.agents = 1 if args.standalone else most or None
    knobs = dict(args.rdzv_conf)
    if least < most:
        knobs = {"min_world_size": str(least * args.nproc), "elastic_wait": LAST_CALL, **knobs}
    for name, value in knobs.items():
        if getattr(args, name) is None:
            setattr(args, name, value)
    if args.master_port is not None and not args.node_rank:
        text = f"--master-port {args.master_port} is not needed: each round picks its own free MASTER_PORT"
        print(f"perdure run: {text}", file=sys.stderr)


def leads(args: argparse.Namespace) -> bool:
    """Whether this node starts the controller of a multi-node job."""
    if args.node_rank is not None:
        return args.node_rank == 0
    return args.endpoint is not None and is_here(args.endpoint)


def is_here(endpoint: str) -> bool:
    """Whether `host:port` refers to this host."""
    host = re.sub(r":\d+$", "", endpoint).strip("[]")
    if host in ("localhost", socket.gethostname(), socket.getfqdn()):
        return True
    ours = {"127.0.0.1", "::1", *interface_addresses()}
    with suppress(OSError):
        return any(str(found[4][0]) in ours for found in socket.getaddrinfo(host, None))
    return False


def command_of(args: argparse.Namespace) -> list[str]:
    """Return the command that each rank runs. As in torchrun, a script or module name is run with Python."""
    words = args.program[1:] if args.program[:1] == ["--"] else list(args.program)
    python = [sys.executable, "-u"]
    if args.module:
        return [*python, "-m", *words] if words else []
    script = words[0] if words and not args.no_python else ""
    runs_itself = "/" in script and os.access(script, os.X_OK)
    return [*python, *words] if script.endswith(".py") and os.path.isfile(script) and not runs_itself else words

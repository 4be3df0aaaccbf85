"""Options of torchrun and ft_launcher that mean something here, so that their command lines run unchanged.

What an option asks for is done by perdure's own: each is another name of one, or chooses several. Those that could have
no effect are refused with what to write instead (`options.py`).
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
"""Those that ft_launcher has, too, as `--ft-NAME`."""

LAST_CALL = "30"
"""Seconds that torchrun waits for further nodes when the fewest are there."""

RENDEZVOUS = {"join_timeout": "forming_timeout", "timeout": "forming_timeout", "last_call_timeout": "elastic_wait"}
"""Parts of --rdzv-conf, and the knobs that do the same."""


def spellings(*names: str) -> list[str]:
    """Each name with dashes and with underscores, as both launchers take them."""
    return list(dict.fromkeys(flag for name in names for flag in (f"--{name}", f"--{name.replace('-', '_')}")))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "options of torchrun and ft_launcher", "Their command lines run as they are; these have no other name here."
    )

    def same(dest: str, *names: str, type: Callable[[str], object] = str) -> None:
        """Another name of an option that exists."""
        group.add_argument(*names, dest=dest, type=type, default=argparse.SUPPRESS, help=argparse.SUPPRESS)

    same("nproc", *spellings("nproc-per-node"), type=ranks)
    same("job", *spellings("rdzv-id"))
    same("num_in_job_restarts", *spellings("max-restarts"))
    same("monitor_process_logdir", *spellings("log-dir"))
    for knob in CLIENT_KNOBS:
        same(knob, *spellings(f"ft-{knob.replace('_', '-')}"), f"--ft-{knob}", f"--ft-param-{knob}", type=limit)
    nodes = "as --agents; MIN:MAX begins with MIN if no more come"
    group.add_argument("--nnodes", type=node_range, metavar="N", help=nodes)
    first = "the place of this machine; that with 0 starts the controller"
    group.add_argument(*spellings("node-rank"), type=int, metavar="K", help=first)
    group.add_argument("--standalone", action="store_true", help="the job has this machine alone")
    meet = "HOST starts the controller, if no --node-rank says who does"
    group.add_argument(*spellings("rdzv-endpoint", "master-addr"), dest="endpoint", metavar="HOST", help=meet)
    group.add_argument(*spellings("master-port"), type=int, help=argparse.SUPPRESS)
    group.add_argument(*spellings("rdzv-backend"), choices=["c10d", "static"], help=argparse.SUPPRESS)
    group.add_argument(*spellings("rdzv-conf"), type=rendezvous, default={}, help=argparse.SUPPRESS)
    group.add_argument("-m", "--module", action="store_true", help="COMMAND begins with the name of a Python module")
    group.add_argument(*spellings("no-python"), action="store_true", help=argparse.SUPPRESS)


# ---- values ---------------------------------------------------------------------------------------------------


def ranks(text: str) -> int:
    """A number of ranks; `gpu`, `cpu` and `auto` count what this machine has."""
    if text.isdigit():
        return int(text)
    if text not in ("gpu", "cpu", "auto"):
        raise argparse.ArgumentTypeError(f"{text!r} is no number of ranks, nor gpu, cpu or auto")
    gpus = visible_gpus(os.environ, os.listdir("/dev"))
    if text == "gpu" and not gpus:
        raise argparse.ArgumentTypeError("this machine has no GPU that ranks can see")
    return gpus if gpus and text != "cpu" else len(os.sched_getaffinity(0))


def visible_gpus(environ: Mapping[str, str], devices: Sequence[str]) -> int:
    """How many GPUs ranks can see. devices: the names in /dev"""
    there = sum(bool(re.fullmatch(r"nvidia\d+", name)) for name in devices)
    chosen = environ.get("CUDA_VISIBLE_DEVICES")
    if chosen is None:
        return there
    names = [name.strip() for name in chosen.split(",")]
    wrong = next((i for i, name in enumerate(names) if name in ("", "-1", "NoDevFiles")), len(names))
    return min(there, wrong)  # CUDA takes those before the first that is none


def node_range(text: str) -> tuple[int, int]:
    """`4`, or `1:4`."""
    least, colon, most = text.partition(":")
    if not least.isdigit() or (colon and not most.isdigit()) or not 0 < int(least) <= int(most or least):
        raise argparse.ArgumentTypeError(f"{text!r} is neither N nor MIN:MAX")
    return int(least), int(most or least)


def limit(text: str) -> str:
    """A limit as ft_launcher takes it: `setup:600,step:180`, `null` for none."""
    return "off" if text.lower() in ("null", "none") else text.replace(":", "=")


def rendezvous(text: str) -> dict[str, str]:
    """The knobs that are in --rdzv-conf."""
    found: dict[str, str] = {}
    for part in filter(None, text.split(",")):
        name, _, value = part.partition("=")
        if name.strip() not in RENDEZVOUS:
            known = ", ".join(RENDEZVOUS)
            raise argparse.ArgumentTypeError(f"{name.strip()} has no effect here; {known} have: leave it out")
        found[RENDEZVOUS[name.strip()]] = value.strip()
    return found


LAUNCHERS = frozenset({"torchrun", "ft_launcher", "torch.distributed.run", "torch.distributed.launch"})
"""Commands and modules that start ranks themselves."""


def launcher_in(command: Sequence[str]) -> str:
    """The other launcher that a command calls, or empty."""
    words = [os.path.basename(word) for word in command[:1]]
    words += [word for flag, word in pairwise(command) if flag == "-m"]
    return next((word for word in words if word in LAUNCHERS), "")


# ---- what follows from them -----------------------------------------------------------------------------------


def apply(args: argparse.Namespace) -> None:
    """Choose perdure's own options as torchrun's say. One that is given itself counts."""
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
        text = f"--master-port {args.master_port} is not needed: each round has a free MASTER_PORT of its own"
        print(f"perdure run: {text}", file=sys.stderr)


def leads(args: argparse.Namespace) -> bool:
    """Whether this machine is to start the controller of a job with several."""
    if args.node_rank is not None:
        return args.node_rank == 0
    return args.endpoint is not None and is_here(args.endpoint)


def is_here(endpoint: str) -> bool:
    """Whether the host of `host:port` is this one."""
    host = re.sub(r":\d+$", "", endpoint).strip("[]")
    if host in ("localhost", socket.gethostname(), socket.getfqdn()):
        return True
    ours = {"127.0.0.1", "::1", *interface_addresses()}
    with suppress(OSError):
        return any(str(found[4][0]) in ours for found in socket.getaddrinfo(host, None))
    return False


def command_of(args: argparse.Namespace) -> list[str]:
    """What each rank runs: a command, or as with torchrun the name of a script or module."""
    words = args.program[1:] if args.program[:1] == ["--"] else list(args.program)
    python = [sys.executable, "-u"]
    if args.module:
        return [*python, "-m", *words] if words else []
    script = words[0] if words and not args.no_python else ""
    runs_itself = "/" in script and os.access(script, os.X_OK)
    return [*python, *words] if script.endswith(".py") and os.path.isfile(script) and not runs_itself else words

"""Decides how the nodes of a job find its controller: through a shared run directory, or by address.

Nodes join by address if they are given both an address and keys, or `--plain-text` in place of keys. An address alone
only names the job and chooses its network, because a connection without keys is never chosen for the user.

Without an explicit job ID, all nodes must derive the same one. The keys give it if there are any, because the nodes may
spell the address differently. The default run directory is named after the address, because two jobs may share keys.
"""

import argparse
import hashlib
import os
import re
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import NamedTuple

from ...protocol.run_files.keys import ENVIRONMENT, FILE_VARIABLE, KeysError, given_source, keys_from_environment
from ...protocol.transport.wire import host_address, is_loopback, tcp_address
from .launcher import named_job
from .peer_options import refusal

CONTROLLER_VARIABLE = "PERDURE_CONTROLLER"
RENDEZVOUS_PORT, MASTER_PORT = 29400, 29500
"""torchrun's default ports for --rdzv-endpoint and --master-addr."""

_ADDRESS = re.compile(r"(?:tcp://)?(?:\[([\w:.%]+)\]|([\w.-]+))(?::([0-9]{1,5}))?|([0-9a-fA-F]*:[\w.]*:[\w:.%]*)")


class HostPort(NamedTuple):
    host: str
    port: int

    @property
    def tcp(self) -> str:
        return tcp_address(self.host, self.port)

    @property
    def name(self) -> str:
        """The address in a form that can name a job and a directory."""
        return re.sub(r"[^\w.-]", "_", f"{self.host}-{self.port}")

    @property
    def is_local(self) -> bool:
        """Whether the host means "this machine" on every machine."""
        return self.host in ("localhost", "0.0.0.0", "::") or is_loopback(self.host)


@dataclass(frozen=True, slots=True)
class Joining:
    """How one agent finds the controller."""

    address: HostPort | None = None
    """None if the agent finds the controller through the run directory."""
    is_external: bool = False
    """Whether the user starts the controller, with `perdure controller`."""
    plain_text: bool = False
    is_unnamed: bool = False
    """Whether the job's ID was derived, because the user gave none."""
    master_host: str = ""
    """The host of --master-addr or --rdzv-endpoint, if the agent finds the controller through the run directory."""

    @property
    def given_host(self) -> str:
        """The first node's host on this command line. Empty if there is none, or if it cannot mean another machine."""
        address = self.address or HostPort(self.master_host, 0)
        if address.is_local:
            return ""
        return address.host

    def dialled(self, *, leads: bool) -> str:
        """Return `AgentOptions.address`. leads: this agent starts the controller"""
        if self.address is None:
            return ""
        # Other nodes reach an agent's ranks at the address from which the agent reaches the controller.
        return tcp_address(host_address(), self.address.port) if leads and self.address.is_local else self.address.tcp

    def controller_options(self) -> list[str]:
        """Return the options with which an agent starts the controller."""
        if self.master_host:
            return [f"--master-host={self.master_host}"]
        if self.address is None:
            return []
        advertised = [] if self.address.is_local else ["--advertise", self.address.host]
        return ["--port", str(self.address.port), *advertised, *(["--plain-text"] if self.plain_text else [])]


def add_keys_argument(parser: argparse.ArgumentParser) -> None:
    text = f"Read the job's keys from FILE, made by `perdure keys`. (default: {ENVIRONMENT} or {FILE_VARIABLE})"
    parser.add_argument("--keys", metavar="FILE", help=text)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `perdure run` for joining by address."""
    text = f"Join the controller that `perdure controller --port PORT` runs on HOST. (default: {CONTROLLER_VARIABLE})"
    parser.add_argument("--controller", metavar="HOST:PORT", help=text)
    add_keys_argument(parser)
    text = "Join by address without keys, encryption or authentication. Use this only on a trusted network."
    parser.add_argument("--plain-text", action="store_true", help=text)


def export_keys(args: argparse.Namespace, environ: MutableMapping[str, str]) -> None:
    """Put the file of --keys into the environment, where this process and its children look for the job's keys."""
    if args.keys:
        environ.pop(ENVIRONMENT, None)
    if path := args.keys or environ.get(FILE_VARIABLE):
        environ[FILE_VARIABLE] = os.path.abspath(os.path.expanduser(path))


def parse_address(text: str, default_port: int, source: str) -> HostPort:
    """Parse `HOST`, `HOST:PORT` or `[IPv6]:PORT`. Raises ConfigurationError, which names `source`."""
    found = _ADDRESS.fullmatch(text.strip())
    port = int(found[3]) if found and found[3] else default_port
    if found is None or not 0 <= port < 65_536:
        rule = "an address is HOST or HOST:PORT, with a port from 1 to 65535"
        raise refusal(f"{source} {text!r}", rule, f"write for example node0:{RENDEZVOUS_PORT}")
    return HostPort(found[1] or found[2] or found[4], port)


def torchrun_address(rdzv_endpoint: str | None, master_addr: str | None, master_port: int | None) -> HostPort | None:
    """Return the address that torchrun's options give, or None."""
    if rdzv_endpoint:
        return parse_address(rdzv_endpoint, RENDEZVOUS_PORT, "--rdzv-endpoint")
    port = MASTER_PORT if master_port is None else master_port
    return parse_address(master_addr, port, f"--master-port {port} --master-addr") if master_addr else None


def address_in(environ: Mapping[str, str]) -> HostPort | None:
    """Return the address at which an agent with this environment and no options would join, or None."""
    if text := environ.get(CONTROLLER_VARIABLE):
        return parse_address(text, RENDEZVOUS_PORT, CONTROLLER_VARIABLE)
    digits = environ.get("PET_MASTER_PORT", "")
    port = int(digits) if digits.isdecimal() else None
    return torchrun_address(environ.get("PET_RDZV_ENDPOINT"), environ.get("PET_MASTER_ADDR"), port)


def plan(args: argparse.Namespace, environ: Mapping[str, str], *, alone: bool) -> Joining:
    """Decide how this agent joins its job, and set `args.job` and `args.run_dir` if they follow from the address.

    alone: the options give a job of one node, which needs no address unless its controller runs elsewhere

    Raises:
        ConfigurationError: If the address is invalid, or the keys are missing.
    """
    source = given_source(environ)
    if args.plain_text and source:
        raise refusal(f"--plain-text, {source}", "a job either has keys or runs in plain text", "leave out one of them")
    external = args.controller or environ.get(CONTROLLER_VARIABLE)
    if alone and not external:
        return Joining()
    if external:
        address = parse_address(external, RENDEZVOUS_PORT, "--controller")
    else:
        address = torchrun_address(args.rdzv_endpoint, args.master_addr, args.master_port)
    by_address = address is not None and bool(source or args.plain_text)
    _check(address, external=bool(external), by_address=by_address, plain_text=args.plain_text)
    if address is None and args.node_rank is not None:
        address = torchrun_address(None, "127.0.0.1", args.master_port)  # torchrun's default
    is_unnamed = not named_job(environ, args.job)
    if address is not None and is_unnamed:
        args.job = _job_of_keys(environ) if by_address else address.name
        args.run_dir = args.run_dir or environ.get("PERDURE_RUN_DIR") or os.path.join("perdure-runs", address.name)
    if address is not None and not by_address:
        return Joining(is_unnamed=is_unnamed, master_host=address.host)
    return Joining(address, bool(external), args.plain_text, is_unnamed)


def _check(address: HostPort | None, *, external: bool, by_address: bool, plain_text: bool) -> None:
    if address is None:
        if plain_text:
            raise refusal("--plain-text", "this option is for joining by address", "add --rdzv-endpoint HOST:PORT")
    elif external and not by_address:
        fix = f"run `perdure keys FILE` once, and pass --keys FILE (or set {ENVIRONMENT}) here and for the controller"
        raise refusal(f"--controller {address.host}:{address.port}", "joining by address needs the job's keys", fix)
    elif by_address and not address.port:
        rule = "nodes that join by address need a fixed port"
        raise refusal(f"{address.host}:0", rule, f"write {address.host}:{RENDEZVOUS_PORT}")


def prepare_controller(args: argparse.Namespace, environ: MutableMapping[str, str]) -> None:
    """Apply --keys for `perdure controller`, and set `args.job` to the ID that agents derive from the keys."""
    export_keys(args, environ)
    if serves_address(args, environ) and not named_job(environ, args.job):
        args.job = _job_of_keys({} if args.plain_text else environ)


def serves_address(args: argparse.Namespace, environ: Mapping[str, str]) -> bool:
    """Whether agents can join a controller with these options by address."""
    return bool(args.port and (args.plain_text or given_source(environ)))


def _job_of_keys(environ: Mapping[str, str]) -> str:
    """Return the ID of an unnamed job whose agents join by address."""
    return f"job-{_digest(environ, '')[:8]}"


def series_of(environ: Mapping[str, str], job: str) -> str:
    """Return `JobIdentity.series` for a job whose agents join by address."""
    return _digest(environ, job)[:16]


def _digest(environ: Mapping[str, str], more: str) -> str:
    try:
        keys = keys_from_environment(environ)
    except KeysError as error:
        raise refusal(given_source(environ), str(error), "give every node the output of one `perdure keys`") from None
    return hashlib.sha256(os.fsencode(f"{keys.server_public if keys else ''} {more}")).hexdigest()

"""Sends an operator's request to the controller of a running job.

The controller requires the job's keys, which are in the run directory and readable only by its owner. A job whose
agents join by address is reached in the same way: by its address, with the keys from the environment or a file.
"""

import argparse
import getpass
import os
import secrets
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any

import trio

from ...protocol.config.monitoring import CALLS_END_S
from ...protocol.control.chaos import ChaosPlan
from ...protocol.control.operator_request import Action, OperatorRequest
from ...protocol.exit_codes import ExitCode
from ...protocol.host.process_id import is_alive, this_process
from ...protocol.host.text import printable
from ...protocol.messages.codec import OtherVersion, decode_from_controller, encode_body, pack, unpack
from ...protocol.messages.controller_agent import Done, FromController, InProgress, Refused
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import JobKeys, KeysError, given_source, keys_from_environment, load_keys
from ...protocol.run_files.verdict import JobEnd
from ...protocol.transport.dealer import AgentSocket
from ...protocol.transport.wire import Connected, HandshakeFailed, Received, WireError
from .. import job_selection
from ..launch import joining
from ..printing import CommandError
from .killed_job import is_killed

UNKNOWN_OUTCOME = ". The job had accepted the request, and may have carried it out or still do so: see its log"
QUIET_S = 10.0
"""After this long, a command reports that it is waiting even if its output is no terminal."""
REACH_S = 60.0
"""Seconds to wait for a controller to appear and reply."""
RESEND_S, ATTEMPTS = 1.0, 3
"""Seconds before an unanswered request is resent, and the number of attempts per controller."""
POLL_S = 0.2
"""Seconds between polls for a controller. Shared file systems do not notify other nodes of changes."""
EXIT_S = CALLS_END_S + 60.0
"""Seconds to wait for the exit of a controller that has stopped its job. It sends the last notifications first."""
ENDED = "the job has ended"


class NotAccepted(CommandError):
    """A request to a running job's controller was rejected or could not be delivered. The message gives the reason."""


class HasEnded(NotAccepted):
    """The run directory has the job's exit status."""


@dataclass(frozen=True, slots=True)
class RemoteJob:
    """A running job that is known by its controller's address. `job` is empty unless the user has named it."""

    address: joining.HostPort
    job: str

    def __str__(self) -> str:
        return f"{f'job {self.job} at ' if self.job else ''}{self.address.tcp}"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command-line options that identify a running job."""
    job_selection.add_job_arguments(parser, may_guess=False)
    parser.add_argument(
        "--controller",
        metavar="HOST:PORT",
        help="The address of a job whose nodes join by address. (default: PERDURE_CONTROLLER or PET_* variables)",
    )
    joining.add_keys_argument(parser)


def add_restart_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of a command that plans a restart or a stop."""
    add_arguments(parser)
    parser.add_argument(
        "--no-wait",
        dest="waits",
        action="store_false",
        help="Return once the request is accepted, without waiting for its outcome.",
    )


def locate(args: argparse.Namespace) -> Path | RemoteJob:
    """Return the job's run directory or its address. Raises WhichJob if it is unclear which job is meant."""
    joining.export_keys(args, os.environ)
    if args.controller:
        if args.named_job:  # the controller would not check it, and so another job could be changed
            both = f"{args.named_job} and --controller {args.controller}"
            raise job_selection.WhichJob(f"The command line names both {both}: leave out one of them")
        address = joining.parse_address(args.controller, joining.RENDEZVOUS_PORT, "--controller")
        return RemoteJob(address, args.job or "")
    run_dir = job_selection.find_controlled_job(args)
    if run_dir is not None and (args.run_dir or args.named_job or os.path.exists(run_dir / "endpoint.json")):
        return run_dir  # unlike the address, the directory also leads to a failover controller
    if given_source(os.environ) and (address := joining.address_in(os.environ)):
        return RemoteJob(address, args.job or "")
    if run_dir is None:
        raise job_selection.no_job_named()
    return run_dir


def new_request(action: Action, **fields: Any) -> OperatorRequest:
    return OperatorRequest(secrets.token_hex(8), action, _user(), **fields)


def request(args: argparse.Namespace, action: Action, done: str, **fields: Any) -> int:
    """Request `action` from the job that `args` identify, and print the outcome or `done`. Raises CommandError."""
    where = locate(args)
    message = new_request(action, waits=getattr(args, "waits", False), **fields)
    done = printable(send(where, message)) or done
    print(f"{done}; see {where / 'perdure.log' if isinstance(where, Path) else 'the log of the controller'}")
    return ExitCode.COMPLETED


def send(where: Path | RemoteJob, message: ChaosPlan | OperatorRequest) -> str:
    """Run `ask` to its end, and return the outcome. Raises NotAccepted."""
    try:
        return trio.run(ask, where, message)
    except (EndpointError, KeysError, WireError) as error:
        raise NotAccepted(error) from None
    except OtherVersion:
        fix = "run this command with the perdure that has started the job"
        raise NotAccepted(f"the job runs another release of perdure, and has refused the request: {fix}") from None


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # the uid has no passwd entry, as in many containers
        return f"uid {os.getuid()}"


async def ask(where: Path | RemoteJob, message: ChaosPlan | OperatorRequest) -> str:
    """Send `message` to the job's current controller until it is accepted. Return the outcome, which may be empty.

    Raises NotAccepted, EndpointError, KeysError or WireError.
    """
    announced = False
    accepted_at = inf
    attempt = 0

    def on_progress() -> None:
        nonlocal announced, accepted_at
        accepted_at = min(accepted_at, trio.current_time())
        reach.deadline = trio.current_time() + REACH_S  # the controller limits the wait
        is_brief = isinstance(message, OperatorRequest) and message.action is Action.STACKS
        if not announced and not is_brief and (sys.stderr.isatty() or trio.current_time() > accepted_at + QUIET_S):
            print("waiting for the outcome; Ctrl-C ends only this wait, not the request", file=sys.stderr)
            announced = True

    with trio.move_on_after(REACH_S) as reach:
        while True:
            is_stopping = accepted_at < inf and _awaits_end(message)  # the last reply may have been lost
            try:
                found = _read_endpoint(where) if isinstance(where, Path) else _given_endpoint(where)
            except NotAccepted as error:
                if is_stopping and isinstance(error, HasEnded):
                    return ENDED
                raise NotAccepted(f"{error}{UNKNOWN_OUTCOME if accepted_at < inf else ''}") from None
            if found is not None:
                endpoint, keys = found
                if is_stopping and endpoint.attempt != attempt:
                    return ENDED
                attempt = endpoint.attempt
                if (outcome := await _offer(endpoint, keys, message, on_progress)) is not None:
                    return outcome
            if not announced:
                print(f"waiting for the controller of {where}, at most {REACH_S:g} s", file=sys.stderr)
                announced = True
            await trio.sleep(POLL_S)
    fix = "name the run directory of a live job"
    unknown = UNKNOWN_OUTCOME if accepted_at < inf else ""
    if isinstance(where, RemoteJob):
        fix = "check the address; after a failover to another node, use --run-dir instead"
    raise NotAccepted(f"no controller of {where} has answered for {REACH_S:g} s: {fix}{unknown}")


def _awaits_end(message: ChaosPlan | OperatorRequest) -> bool:
    return isinstance(message, OperatorRequest) and message.action is Action.STOP and message.waits


def _given_endpoint(remote: RemoteJob) -> tuple[Endpoint, JobKeys]:
    keys = keys_from_environment(os.environ)
    if keys is None:
        raise NotAccepted(f"a request to {remote} needs the job's keys: pass --keys FILE, or set PERDURE_KEYS")
    return Endpoint(remote.job, 0, 0, remote.address.tcp, this_process(), keys.server_public), keys


def _read_endpoint(run_dir: Path) -> tuple[Endpoint, JobKeys] | None:
    _check_run_dir(run_dir)
    endpoint = Endpoint.read(run_dir / "endpoint.json")
    if endpoint is None:
        return None
    if not endpoint.server_public:
        raise NotAccepted(
            "the job runs in plain text (--plain-text), so it cannot authenticate requests and accepts none"
        )
    keys = keys_from_environment(os.environ) or load_keys(run_dir / "keys.json")
    if is_killed(run_dir, endpoint):
        _check_run_dir(run_dir)  # the job may just have ended in order
        raise NotAccepted(
            f"the job of {run_dir} was killed: its controller and agents are gone, and left no exit status; "
            "start it again to resume it"
        )
    return endpoint, keys


def _check_run_dir(run_dir: Path) -> None:
    """Raise NotAccepted if the run directory is unreadable or clearly has no running job."""
    try:
        names = os.listdir(run_dir)
    except PermissionError:
        raise NotAccepted(f"you may not read {run_dir}: only the owner of a job can change it") from None
    except OSError as error:
        raise NotAccepted(
            f"no job runs in {run_dir} ({error.strerror}): by default, the run directory is perdure-runs/JOB "
            "under the job's working directory"
        ) from None
    if "verdict.json" in names:  # a later attempt would have moved it away
        end = JobEnd.read(run_dir / "verdict.json")
        if end is not None and end.code in (ExitCode.REQUEUE, ExitCode.TERMINATED):
            raise HasEnded(
                f"the job of {run_dir} has ended with code {end.code}, after which it may be requeued: "
                "if squeue lists it, wait until it runs again, or end it with scancel"
            )
        raise HasEnded(f"the job of {run_dir} has ended: name a running one")
    # A recently modified directory may belong to a job that is just starting.
    if "lock" not in names and time.time() - run_dir.stat().st_mtime > REACH_S:
        raise NotAccepted(
            f"no job has begun in {run_dir}: by default, the run directory is perdure-runs/JOB under the job's "
            "working directory"
        )


async def _offer(
    endpoint: Endpoint, keys: JobKeys, message: ChaosPlan | OperatorRequest, on_progress: Callable[[], None]
) -> str | None:
    """Return the outcome if the controller accepts `message`, or None if it does not reply. Raises NotAccepted."""
    session = secrets.randbits(63)
    frame = pack(endpoint.job, endpoint.incarnation, session, 0, 0, encode_body(message))
    wire = AgentSocket(keys, heartbeat_timeout_s=endpoint.heartbeat_timeout)
    async with wire.running():
        await wire.connect(endpoint.address)
        unanswered = 0
        outcome = None
        while outcome is None and unanswered < ATTEMPTS:
            unanswered += 1
            wire.send(frame)
            with trio.move_on_after(RESEND_S):
                while (outcome := await _next_outcome(wire, frame)) is None:
                    unanswered = 0
                    on_progress()
        # The controller waits for its `notify_command`, which gets this variable and may be the caller.
        if outcome is not None and _awaits_end(message) and "NOTIFY_TEXT" not in os.environ:
            await _await_exit(wire, endpoint, outcome)
    return outcome


async def _await_exit(wire: AgentSocket, endpoint: Endpoint, outcome: str) -> None:
    """Wait until the controller has given up its port and the run directory. Raises NotAccepted."""
    with trio.move_on_after(EXIT_S, shield=True):
        while wire.is_connected:
            await wire.events()
        knows_process = endpoint.process != this_process()  # see `_given_endpoint`
        while knows_process and is_alive(endpoint.process):  # noqa: ASYNC110 (it is no child of this process)
            await trio.sleep(POLL_S / 10)
        return
    raise NotAccepted(f"{outcome}; but its controller at {endpoint.address} has not exited within {EXIT_S:g} s")


async def _next_outcome(wire: AgentSocket, frame: bytes) -> str | None:
    """Wait for a reply to `frame`. Return the outcome, or None if the reply is not final. Raises NotAccepted."""
    replies: list[FromController] = []
    while not replies:
        for event in await wire.events():
            match event:
                case Connected():
                    wire.send(frame)
                case HandshakeFailed(reason):
                    raise NotAccepted(f"the controller does not accept this connection: {reason}")
                case Received(_, answer):
                    replies.append(decode_from_controller(unpack(answer).body))
                case _:
                    pass
    if isinstance(reply := replies[-1], Refused):
        raise NotAccepted(reply.reason)
    if isinstance(reply, InProgress):
        return None
    return reply.text if isinstance(reply, Done) else ""

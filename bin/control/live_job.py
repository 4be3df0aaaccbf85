"""Asks something of the controller of a running job, as its owner.

The controller accepts that only from somebody who has the job's keys; these are in its run directory, readable for its
owner alone.
"""

import argparse
import getpass
import os
import secrets
import sys
import time
from pathlib import Path

import trio

from ...protocol.control.chaos import ChaosPlan
from ...protocol.control.operator_request import Action, OperatorRequest
from ...protocol.exit_codes import ExitCode
from ...protocol.messages.codec import decode_from_controller, encode_body, pack, unpack
from ...protocol.messages.controller_agent import FromController, Refused
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import KeysError, keys_from_environment, load_keys
from ...protocol.transport.dealer import AgentSocket
from ...protocol.transport.wire import Connected, HandshakeFailed, Received, WireError
from ..launch.launcher import find_job, find_run_dir, is_job_named

REACH_S = 60.0
"""How long the controller may take to be there and to answer."""
AGAIN_S, ATTEMPTS = 1.0, 3
"""What has no answer is sent again after so long, and so often to the same controller."""
LOOK_S = 0.2
"""The pause between two looks for a controller: no file system tells other machines of a change."""


class NotAccepted(Exception):
    """The job does not do what was asked. The text says why."""


UNREACHABLE = (NotAccepted, EndpointError, KeysError, WireError)
"""What `ask` raises."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Those by which a job is named."""
    parser.add_argument("--job", metavar="ID", help="the job's id (default: PERDURE_JOB or Slurm's)")
    parser.add_argument("--run-dir", metavar="DIR", help="of the job (default: PERDURE_RUN_DIR or perdure-runs/ID)")


def run_dir_of(args: argparse.Namespace) -> Path | None:
    """The run directory of the job that is meant; None if nobody has said which, after an error message."""
    if not is_job_named(os.environ, args.job, args.run_dir):
        which = _without_end(Path("perdure-runs")) or "perdure-runs/JOB"
        print(f"perdure {args.command}: which job? Name its run directory: --run-dir {which}", file=sys.stderr)
        return None
    return find_run_dir(os.environ, args.run_dir, find_job(os.environ, args.job))


def request(args: argparse.Namespace, action: Action, done: str, *, target: str = "", code: int = 0) -> int:
    """Ask `action` of the job that `args` name, and print `done` if it is accepted. Returns an exit code."""
    run_dir = run_dir_of(args)
    if run_dir is None:
        return int(ExitCode.USAGE)
    try:
        trio.run(ask, run_dir, OperatorRequest(secrets.token_hex(8), action, _user(), target, code))
    except UNREACHABLE as error:
        print(f"perdure {args.command}: {error}", file=sys.stderr)
        return int(ExitCode.FAILED)
    print(f"{done}; see {run_dir / 'perdure.log'}")
    return int(ExitCode.COMPLETED)


def _without_end(folder: Path) -> str:
    """The run directories in `folder` whose jobs have not ended, as far as their files tell."""
    found = [path.parent for path in folder.glob("*/endpoint.json") if not (path.parent / "verdict.json").exists()]
    return " or ".join(map(str, sorted(found)))


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # there is no such user here, as in many containers
        return f"uid {os.getuid()}"


async def ask(run_dir: Path, message: ChaosPlan | OperatorRequest) -> None:
    """Send `message` to whoever leads the job, until it is accepted. Raises those in UNREACHABLE."""
    told = False
    with trio.move_on_after(REACH_S):
        while True:
            _look_at(run_dir)
            endpoint = Endpoint.read(run_dir / "endpoint.json")
            if endpoint is not None and await _offer(run_dir, endpoint, message):
                return
            if not told:
                print(f"waiting for the controller of {run_dir}, at most {REACH_S:g} s", file=sys.stderr)
                told = True
            await trio.sleep(LOOK_S)
    raise NotAccepted(
        f"no controller of {run_dir} has answered for {REACH_S:g} s: name the run directory of a live job"
    )


def _look_at(run_dir: Path) -> None:
    """Raise NotAccepted if there is nobody to wait for."""
    try:
        names = os.listdir(run_dir)
    except PermissionError:
        raise NotAccepted(f"you may not read {run_dir}: only the owner of a job can change it") from None
    except OSError as error:
        raise NotAccepted(
            f"no job runs in {run_dir} ({error.strerror}): its run directory is perdure-runs/JOB where it was started"
        ) from None
    if "verdict.json" in names:  # the next attempt would have put it away
        raise NotAccepted(f"the job of {run_dir} has ended: name a running one")
    # What was changed a moment ago may be that of a job that begins.
    if "lock" not in names and time.time() - run_dir.stat().st_mtime > REACH_S:
        raise NotAccepted(f"no job has begun in {run_dir}: its run directory is perdure-runs/JOB where it was started")


async def _offer(run_dir: Path, endpoint: Endpoint, message: ChaosPlan | OperatorRequest) -> bool:
    """Whether this controller has accepted it. False: it is gone. Raises NotAccepted."""
    if not endpoint.server_public:
        raise NotAccepted("the job runs in plain text (--plain-text), where it accepts nothing of the kind")
    keys = keys_from_environment(os.environ) or load_keys(run_dir / "keys.json")
    session = secrets.randbits(63)
    frame = pack(endpoint.job, endpoint.incarnation, session, 0, 0, encode_body(message))
    wire = AgentSocket(keys, heartbeat_timeout_s=endpoint.heartbeat_timeout)
    async with wire.running():
        await wire.connect(endpoint.address)
        for _ in range(ATTEMPTS):
            with trio.move_on_after(AGAIN_S):
                await _send(wire, frame)
                return True
    return False


async def _send(wire: AgentSocket, frame: bytes) -> None:
    """Send it and wait for the answer. Raises NotAccepted."""
    wire.send(frame)
    while True:
        for event in await wire.events():
            match event:
                case Connected():
                    wire.send(frame)
                case HandshakeFailed(reason):
                    raise NotAccepted(f"the controller does not accept this connection: {reason}")
                case Received(_, answer):
                    _judge(decode_from_controller(unpack(answer).body))
                    return
                case _:
                    pass


def _judge(answer: FromController) -> None:
    if isinstance(answer, Refused):
        raise NotAccepted(answer.reason)

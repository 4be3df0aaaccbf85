"""`perdure controller`: runs the controller of a multi-node job, typically beside srun in a batch script."""

import argparse
import functools
import gc
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast

import trio
from msgspec.structs import replace

from ...controller.core.state.job_state import JobState
from ...controller.core.state.retries import AttemptCarryover
from ...controller.exporter.task import check_webhook
from ...controller.journal.counts import committed_home, past_of
from ...controller.journal.format import JournalDamaged, JournalError
from ...controller.journal.identity import job_identity
from ...controller.journal.journal import OtherJob
from ...controller.journal.leadership import Superseded, live_leader
from ...controller.journal.lease import Condition, Lease, LeaseError, LeaseHeld, LeaseHolder
from ...controller.journal.limits_file import LimitsFile
from ...controller.journal.outages import despite_outages
from ...controller.journal.replay import SYNC_TIMEOUT_S, OtherRules, ReplayedJob, require_own_journal
from ...controller.journal.run_directory import RunDirectory, RunDirectoryError, attempt_number, scheduled_attempt
from ...controller.log.logbook import Logbook
from ...controller.relaunch import Launch, Listening, archive_if_killed
from ...controller.service import Controller, ControllerOptions
from ...launchers.slurm_site import check_no_kill, check_requeue
from ...protocol.config.rules import ConfigurationError
from ...protocol.exit_codes import ExitCode
from ...protocol.host.directory_trial import TRIAL_S, let_trials_finish, within
from ...protocol.host.interfaces import NoSuchInterface, address_of_interface
from ...protocol.host.limited_reads import FileTooLarge, read_limited
from ...protocol.log_events.job import LimitsEvent
from ...protocol.log_events.processes import FailoverControllerEvent, LeaseEvent, ReplacedEvent
from ...protocol.names import AgentName, are_random_ids
from ...protocol.run_files import settings_files
from ...protocol.run_files.changed_settings import read_changed
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import JobKeys, KeysError, create_keys, keys_from_environment
from ...protocol.run_files.step_files import StepFiles
from ...protocol.run_files.verdict import AFTER_JOINING, RESTARTED, YIELDED, JobEnd
from ...protocol.settings import LOCAL, SAVE, Settings
from ...protocol.transport.wire import WireError, own_address, split_address
from ...worker_runtime.agent.checkpoint_watch import look_for_checkpoints
from .. import configuration, early_signals
from ..printing import print_note
from . import controller_settings, joining, kept_launch, other_leader
from .bad_nodes import bad_nodes, write_bad_nodes
from .cluster_defaults import is_only_slurm_node, with_replacement_timeout
from .launcher import add_job_arguments, array_element, find_job, find_node, find_run_dir
from .private_runs import move_if_exposed
from .slurm_step import is_in_generated_script
from .step_controller import HOLDER, StepController, UserController

USER_ERRORS = (
    ConfigurationError,
    EndpointError,
    JournalError,
    KeysError,
    LeaseError,
    LeaseHeld,
    RunDirectoryError,
    WireError,
)
"""Errors that a user can correct. Any other error is a bug in perdure and prints a traceback."""

REPLACED_IN = "_PERDURE_REPLACED_IN"
"""The environment variable in which a controller that steps down passes its attempt to its next process image."""

LAST_NOTE_S = 1.0
"""How long a controller that gives up on its run directory waits for its last line to be written."""

COLLECT_AFTER = 50_000
"""Allocations between garbage collections. A round of a large job creates tens of thousands of short-lived objects
without cycles, which at the default threshold would trigger a full collection in the middle of a recovery."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser)
    parser.add_argument(
        "--agents",
        type=int,
        default=0,
        metavar="N",
        help="Wait for N agents to join the job. (default: the number that the agents report)",
    )
    parser.add_argument(
        "--host",
        help="Listen for agents on this address. "
        "(default: 127.0.0.1 in a Slurm job with one node, otherwise all addresses)",
    )
    parser.add_argument("--port", type=int, default=0, help="TCP port that agents connect to. (default: any free one)")
    parser.add_argument(
        "--advertise",
        default="",
        metavar="NAME",
        help="Host name or address at which agents reach the controller. (default: this host's address)",
    )
    parser.add_argument(
        "--plain-text",
        action="store_true",
        help="Do not encrypt or authenticate the job's connections. Use this only on a trusted network.",
    )
    joining.add_keys_argument(parser)
    # The pid of the agent that started this controller, for a single-node job or for failover.
    parser.add_argument("--owner", type=int, default=0, help=argparse.SUPPRESS)
    parser.add_argument("--failover", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--of-agent", action="store_true", help=argparse.SUPPRESS)  # an agent runs this command
    parser.add_argument("--of-step", nargs=2, help=argparse.SUPPRESS)  # the arguments of StepController
    parser.add_argument("--of-launch", nargs=2, help=argparse.SUPPRESS)  # `Launch.slots` and `Launch.arguments`
    parser.add_argument("--of-command", default="", help=argparse.SUPPRESS)  # `SettingsFiles.command`
    parser.add_argument("--ft-file", type=settings_files.decode_yaml_file, help=argparse.SUPPRESS)
    parser.add_argument("--master-host", default="", help=argparse.SUPPRESS)  # the agent's `Joining.master_host`
    parser.add_argument("--abandoned-attempt", type=int, default=0, help=argparse.SUPPRESS)  # see Sibling
    parser.set_defaults(kept_files=None)
    configuration.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    """Run the controller until the job ends, and return the job's exit code."""
    early_signals.before_end.add(let_trials_finish)
    joining.prepare_controller(args, os.environ)
    if args.failover:
        return _take_over(args)
    try:
        job = find_job(os.environ, args.job)
        replaced_in = int(os.environ.pop(REPLACED_IN, "0"))
        is_running = bool(replaced_in or os.environ.get(RESTARTED))
        requested = find_run_dir(os.environ, args.run_dir, job)
        path = _follow_agents(args, requested)
        outage_s = kept_launch.outage_s(args, os.environ, "controller_timeout" if is_running else "forming_timeout")
        with _report_if_frozen(path):
            directory = RunDirectory.open(path, outage_s=outage_s)
            find_copies = functools.partial(controller_settings.find_copies, args, directory, is_running=is_running)
            args.kept_files = despite_outages(find_copies, path, outage_s)
        chosen = configuration.load(args, os.environ, Path.cwd())
        if not directory.is_unfinished:
            _check_new_attempt(args, chosen, directory)
        lease = _get_lease(args, directory, job, chosen.settings, replaced_in, is_running=is_running)
        if isinstance(lease, int):
            return lease
        with lease:
            if not is_running:
                _archive_killed_attempt(args, chosen, job, directory)
            code = _lead(args, chosen, job, directory, lease, is_running=is_running)
        if path != requested:
            with suppress(OSError):  # the batch script would otherwise take code 143 for a killed controller
                (requested / directory.verdict.name).write_bytes(read_limited(directory.verdict))
        return code
    except USER_ERRORS as error:
        refusals: list[BaseException] = [error]
    except BaseExceptionGroup as group:
        known, rest = group.split(USER_ERRORS)
        if known is None or rest is not None:
            raise
        refusals = _leaves(known)
    if holder := _controller_to_join(args, refusals[0]):
        print_note("controller", f"the job has a controller on {holder.host}, so this node joins that one")
        return ExitCode.USAGE
    for error in refusals:
        print_note("controller", error)
    _write_startup_failure(args, str(refusals[0]))
    return ExitCode.USAGE


def _controller_to_join(args: argparse.Namespace, error: BaseException) -> LeaseHolder | None:
    """Return the running controller of this agent's job. Each agent on the rendezvous host tries to start one."""
    if not isinstance(error, LeaseHeld) or error.holder is None or not args.of_agent or args.agents == 1:
        return None
    is_running = error.condition in (Condition.ALIVE, Condition.ELSEWHERE, Condition.GONE)
    return error.holder if is_running and error.holder.who.endswith(f" of job {args.job}") else None


def _check_new_attempt(args: argparse.Namespace, chosen: configuration.Configuration, directory: RunDirectory) -> None:
    # Agents test the checkpoint directories themselves, because the controller's host may not mount them.
    own = (SAVE, LOCAL)
    # The job may have left a full disk. And the test would create a `save` for which a requeued job must wait.
    if SAVE in read_changed(directory.path) or committed_home(directory.path) == chosen.settings.save:
        own = (LOCAL,)
    configuration.try_directories(chosen, ("ft_state_dir", *(own if args.agents == 1 else ())))
    check_webhook(chosen.settings, os.environ)


def _archive_killed_attempt(
    args: argparse.Namespace, chosen: configuration.Configuration, job: str, directory: RunDirectory
) -> None:
    """Make way for a new attempt if this launch cannot continue a killed one (`controller/relaunch.py`)."""
    attempt = directory.unfinished_attempt()
    if not directory.is_unfinished or attempt < scheduled_attempt(os.environ.get):
        return
    launch = Launch(job, _job_settings(args, chosen), args.agents)
    if args.of_launch:
        slots, arguments = args.of_launch
        launch = launch._replace(slots=int(slots), arguments=arguments)

    def listening() -> Listening:
        host, advertised = _addresses(args, chosen.settings, directory, attempt)
        return Listening(_job_keys(args, directory), host, args.port, advertised)

    def lacks_checkpoints(directories: tuple[str, ...]) -> bool:
        if not args.of_launch:
            return False  # a host without ranks may not mount them
        return within(TRIAL_S, lambda: not look_for_checkpoints(AgentName(""), directories).is_found, late=False)

    if reason := archive_if_killed(directory, launch, listening, lacks_checkpoints):
        print_note("controller", f"{reason}; beginning a new attempt")
        _check_new_attempt(args, chosen, directory)


def _follow_agents(args: argparse.Namespace, run_dir: Path) -> Path:
    """Return the run directory that the agents use. Those of a one-node Slurm job may move it (`private_runs.py`)."""
    if args.of_agent or not is_only_slurm_node(os.environ) or not is_in_generated_script(os.environ):
        return run_dir
    return move_if_exposed(run_dir) or run_dir


@contextmanager
def _report_if_frozen(run_dir: Path, *, takes_lease: bool = False) -> Generator[None]:
    """Print a warning if the block takes long. There is no log yet, and it would be on the same file system."""
    text = f"the run directory {run_dir} has not responded for {SYNC_TIMEOUT_S:g} s; waiting for it"
    if takes_lease:
        text += ", or for the lock of a lost node to expire"
    timer = threading.Timer(SYNC_TIMEOUT_S, print_note, ("controller", text))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _get_lease(
    args: argparse.Namespace,
    directory: RunDirectory,
    job: str,
    settings: Settings,
    replaced_in: int,
    *,
    is_running: bool,
) -> Lease | int:
    """Return the lease, or the exit code if this controller is not needed. Archives an attempt that cannot continue."""
    step = StepController(*args.of_step) if args.of_step else None
    user = None if args.of_agent or is_running else UserController(directory.path, os.environ, args.agents, settings)
    if user is not None and (end := user.missed_end()) is not None:
        return end.code
    if step is not None and not is_running:
        lease = step.await_lease(directory, job, settings.controller_timeout)
    else:
        who = f"{HOLDER if step else 'controller'} of job {job}"
        lease = _await_turn(directory, job, who, settings, replaced_in, is_late=user is not None and user.is_late)
    if isinstance(lease, int):
        return lease
    if step is not None:
        step.yield_when_asked(settings.controller_timeout)
    if user is not None and user.is_late and (end := user.launch_end()) is not None:
        lease.release()
        return end.code
    if user is not None:
        user.restart_if_needed(directory)
    if directory.is_unfinished and 0 < directory.unfinished_attempt() == args.abandoned_attempt:
        with suppress(OtherRules):
            require_own_journal(directory.journal, job)
            reason = f"attempt {args.abandoned_attempt} ended without an exit status: its Slurm step was killed"
            directory.rotate_finished(JobEnd(ExitCode.CONTROLLER_LOST, reason, "", time.time()))
    return lease


def _await_turn(
    directory: RunDirectory, job: str, who: str, settings: Settings, replaced_in: int, *, is_late: bool
) -> Lease | int:
    """Wait until no other controller leads the job. Return the lease, or the exit code if the attempt ends meanwhile.

    Args:
        replaced_in: The attempt in which this controller has stepped down, or 0.
        is_late: The controller of a Slurm step may hold the lease, and is about to release it.

    Raises:
        LeaseHeld: If the holder is neither this controller's successor nor a failover controller of this attempt.
    """
    has_waited = bool(replaced_in)
    if replaced_in and directory.unfinished_attempt() > replaced_in:
        return ExitCode.CONTROLLER_LOST
    try:
        with _report_if_frozen(directory.path, takes_lease=True):
            acquire = functools.partial(Lease.acquire, directory.lock, who)
            lease = despite_outages(acquire, directory.path, settings.forming_timeout)
    except LeaseHeld as held:
        is_failover = held.holder is not None and held.holder.failover_in >= scheduled_attempt(os.environ.get)
        yields = is_late and (held.holder is None or held.holder.who.startswith(HOLDER))
        if not (replaced_in or is_failover or yields):
            raise
        _announce_waiting(held.holder.describe() if held.holder else "another controller")
        lease = Lease.acquire(directory.lock, who, wait=True)
        has_waited = not yields
    # Locks may not exclude other nodes, so the leader's heartbeat decides.
    attempt = max(directory.unfinished_attempt(), scheduled_attempt(os.environ.get))
    if leader := live_leader(directory.path, attempt, now=lease.file_time):
        with suppress(OtherRules):
            require_own_journal(directory.journal, job)
        _announce_waiting(f"controller incarnation {leader[1]}")
        has_waited = True
        other_leader.wait_for_its_end(directory, attempt, settings)
    directory.await_lookups()
    end = JobEnd.read(directory.verdict) if has_waited or os.environ.get(RESTARTED) == AFTER_JOINING else None
    if end is None and not (has_waited and directory.unfinished_attempt() > (replaced_in or attempt)):
        return lease
    lease.release()
    return end.code if end is not None else ExitCode.CONTROLLER_LOST


def _announce_waiting(leader: str) -> None:
    text = f"{leader} leads the job; this controller waits until it exits"
    print_note("controller", text)

    def ignore(*_: object) -> None:
        print_note("controller", "SIGUSR1 has no effect on a controller that waits for another one")

    signal.signal(signal.SIGUSR1, ignore)


def _take_over(args: argparse.Namespace) -> int:
    """Continue a job that has lost its controller, with the job's current settings. Returns its exit code."""
    job = find_job(os.environ, args.job)
    try:
        directory = RunDirectory.open(find_run_dir(os.environ, args.run_dir, job))
        attempt = directory.unfinished_attempt()
        with Lease.acquire(directory.lock, f"failover controller of job {job}", failover_in=attempt) as lease:
            if leader := live_leader(directory.path, attempt, now=lease.file_time):
                text = f"controller incarnation {leader[1]} still writes to the run directory"
                print_note("controller", f"this agent does not take over: {text}")
                return ExitCode.USAGE
            directory.await_lookups()
            # Check again, because the job may have ended before this process got the lease.
            endpoint = Endpoint.read(directory.endpoint)
            if directory.verdict.exists() or endpoint is None or endpoint.attempt != attempt:
                return ExitCode.USAGE
            args.plain_text, args.port = not endpoint.server_public, endpoint.port
            return _lead(args, None, job, directory, lease, is_running=True)
    except LeaseHeld as held:
        if held.holder is None or not held.holder.failover_in:  # otherwise another agent won the failover
            print_note("controller", f"this agent cannot take over: {held}")
    except USER_ERRORS as error:
        print_note("controller", f"this agent cannot take over: {error}")
    return ExitCode.USAGE


def _write_startup_failure(args: argparse.Namespace, why: str) -> None:
    """Write verdict.json, so that agents stop waiting for a controller that could not start.

    Nothing is written if another controller runs the job or crashed while running it, because those ranks are still
    training and wait for the next controller.
    """
    known = args.run_dir or args.job or {"PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"} & os.environ.keys()
    if (args.owner and not args.of_step) or not known:
        return
    with suppress(*USER_ERRORS):
        job = find_job(os.environ, args.job)
        directory = RunDirectory.open(_follow_agents(args, find_run_dir(os.environ, args.run_dir, job)))
        with Lease.acquire(directory.lock, f"controller of job {job}"):
            directory.rotate_finished()
            if not directory.journal.exists():
                if not args.of_agent:  # or the step would train without this controller's settings
                    UserController(directory.path, os.environ, args.agents, Settings())
                first = why.splitlines()[0]
                directory.write_exit_status(ExitCode.USAGE, f"the controller could not start: {first}", why)


def _lead(
    args: argparse.Namespace,
    chosen: configuration.Configuration | None,
    job: str,
    directory: RunDirectory,
    lease: Lease,
    *,
    is_running: bool,
) -> int:
    """Lead the job until it ends or a newer controller takes over, and return the exit code.

    Args:
        chosen: The settings with which an attempt begins. None for a failover controller, which never begins one.
        is_running: The attempt's agents are known to be alive.
    """
    run = functools.partial(_run_controller, args, chosen, job, directory, lease, early_signals.hold(), is_running)
    attempt = attempt_number(directory, os.environ.get)
    try:
        try:
            return run(attempt)
        except OtherRules as error:
            reason = str(error)
        except JournalDamaged as error:
            if not is_running:  # the user has started this controller, and may have a backup
                raise
            reason = str(error).partition(";")[0]
        except OtherJob as error:
            if is_running or not are_random_ids(job, error.job):
                raise
            reason = f"job {error.job} left attempt {directory.unfinished_attempt()} unfinished"
        if is_running:  # the agents belong to the attempt that ends here, and exit when they find its status
            print_note("controller", f"{reason}; requesting a requeue")
            return directory.write_exit_status(ExitCode.REQUEUE, reason, reason, unfinished=True).code
        end = JobEnd(ExitCode.CONTROLLER_LOST, reason, reason, time.time(), unfinished=True)
        attempt = directory.rotate_finished(end)
        return run(attempt)
    except Superseded:
        if args.failover or args.of_step:
            return YIELDED if args.of_step else ExitCode.USAGE
    # This controller's parent treats an exit as the end of the job, so the process restarts and stands by.
    return os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, REPLACED_IN: str(attempt)})


def _run_controller(
    args: argparse.Namespace,
    chosen: configuration.Configuration | None,
    job: str,
    directory: RunDirectory,
    lease: Lease,
    signalled: Sequence[int],
    is_running: bool,
    attempt: int,
) -> int:
    """Run the controller while holding the job's lock. Raises OtherRules and Superseded."""
    require_own_journal(directory.journal, job)  # before anything is written into the log of another version
    logbook = Logbook(directory.path, job, socket.gethostname(), sys.stderr)
    try:
        if chosen is not None:
            listen_address(args, chosen.settings, os.environ)  # so that a wrong interface leaves no unfinished attempt
        changed = {} if chosen is None or is_running else read_changed(directory.path)
        if lease.taken_from is not None:
            logbook.line(LeaseEvent(f"disregarding the lock of {lease.taken_from}, because its heartbeat has stopped"))
        keys = _job_keys(args, directory)
        memory = ReplayedJob(directory, job, attempt, logbook, is_successor=is_running)
        is_first = not memory.job.state.incarnation
        past = AttemptCarryover()
        if chosen is not None and is_first:
            controller_settings.log_settings(chosen, logbook)
            past = past_of(directory, logbook)
            if controller_settings.is_other_training(directory, chosen):
                past = replace(past, edition=None)
            changed = controller_settings.store(args, chosen, changed, memory)
        else:
            given = () if chosen is None else replace(chosen, settings=_job_settings(args, chosen)).given
            chosen = controller_settings.of_journal(memory.job.state, given, logbook)
            _protect(memory, directory.path / settings_files.NAME, 0o600)
        ignores_edits = False
        if args.kept_files is not None or not is_first:
            ignores_edits = controller_settings.log_ignored_edits(directory, logbook)
        if args.failover:
            _log_failover(logbook)
        host, advertised = _addresses(args, chosen.settings, directory, attempt)
        where = (host, args.port, advertised, args.owner)
        file = None
        if chosen.settings.calc_ft_timeouts:
            state_dir = Path(chosen.settings.ft_state_dir or directory.path)
            file = LimitsFile(state_dir, lambda text: logbook.line(LimitsEvent(text, level="warning")))
        series = joining.series_of(os.environ, job) if joining.serves_address(args, os.environ) else ""
        element = array_element(os.environ, None if args.of_agent or args.failover else args.job)
        options = ControllerOptions(
            job,
            attempt,
            _job_settings(args, chosen),
            args.agents,
            *where,
            is_failover=args.failover or bool(args.of_step and args.agents > 1),
            signalled=signalled,
            sources=chosen.sources,
            past=past,
            limits=file.read() if file is not None and is_first else (),
            changed=changed,
            ignores_edits=ignores_edits,
            node=find_node(os.environ),
            renew_lease=lease.renew,
            identity=job_identity(directory, job, failover=args.failover, series=series, element=element),
            check_allocation=functools.partial(check_no_kill, os.environ),
            check_requeue=functools.partial(check_requeue, os.environ),
        )
        _protect(memory, directory.keys, 0o600)
        _protect(memory, directory.identity, 0o644)
        gc.set_threshold(COLLECT_AFTER)
        try:
            code = trio.run(Controller(options, directory, keys, memory, logbook).run)
        finally:
            is_closed = memory.close()
    except Superseded as error:
        logbook.line(ReplacedEvent(f"{error}; this controller steps down", level="warning"))
        raise
    finally:
        logbook.close()
    if not is_closed:
        text = f"the run directory {directory.path} does not respond, so it may lack the job's exit status"
        within(LAST_NOTE_S, functools.partial(print_note, "controller", text), None)  # stderr may be a file there
        os._exit(code)  # releasing the lease would block on the frozen file system
    state = memory.job.state
    if "SLURM_JOB_ID" in os.environ:
        within(TRIAL_S, functools.partial(_note_lost_agents, directory, state), None)
    if ("SLURM_JOB_ID" in os.environ or bad_nodes(state)) and (why := write_bad_nodes(directory.path, state)):
        print_note("controller", f"a requeue may not avoid bad nodes: {why}")
    return code


def _protect(memory: ReplayedJob, path: Path, mode: int) -> None:
    """Let the controller restore an existing file of the run directory if that is purged."""
    with suppress(FileNotFoundError, FileTooLarge):
        memory.journal.keep(path.name, read_limited(path), mode, is_written=True)


def _log_failover(logbook: Logbook) -> None:
    text = f"the job had lost its controller: the agent on {find_node(os.environ)} has started this one"
    logbook.line(FailoverControllerEvent(text, level="warning"))
    if "SLURM_STEP_ID" in os.environ:
        text = "if srun was lost too, that agent will cancel the Slurm job when training ends, to free the nodes"
        logbook.line(FailoverControllerEvent(text))


def _note_lost_agents(directory: RunDirectory, state: JobState) -> None:
    """Record the lost tasks, for which srun may still wait. A job that further steps have joined has no such list."""
    agents = state.roster.agents.values()
    lost = {str(agent.name): agent.node for agent in agents if agent.lost}
    if lost and len(agents) <= state.expected:
        with suppress(OSError):
            StepFiles(directory.path, os.environ).note_lost(lost)


def _job_settings(args: argparse.Namespace, chosen: configuration.Configuration) -> Settings:
    """Return the settings with the defaults that depend on the cluster."""
    settings = retries_of(chosen.settings, chosen.sources, os.environ)
    return with_replacement_timeout(settings, os.environ, agents=args.agents)


def _job_keys(args: argparse.Namespace, directory: RunDirectory) -> JobKeys | None:
    if args.plain_text:
        return None
    return keys_from_environment(os.environ) or create_keys(directory.keys)


def _addresses(args: argparse.Namespace, settings: Settings, directory: RunDirectory, attempt: int) -> tuple[str, str]:
    """Return the address to listen on, and the one to publish."""
    host = listen_address(args, settings, os.environ)
    return host, advertised_address(args, host, os.environ) or _former_address(directory, attempt, host)


def listen_address(args: argparse.Namespace, settings: Settings, environ: Mapping[str, str]) -> str:
    """Return the address of --host, or else of network_interface, or else the default. Raises WireError."""
    if settings.network_interface and args.host in (None, "*"):
        try:
            return address_of_interface(settings.network_interface)
        except NoSuchInterface as error:
            raise WireError(str(error)) from None
    expects_other_hosts = args.agents > 1 or args.port or args.advertise
    return args.host or ("127.0.0.1" if is_only_slurm_node(environ) and not expects_other_hosts else "*")


def advertised_address(args: argparse.Namespace, host: str, environ: Mapping[str, str]) -> str:
    """Return the address that a controller publishes if it listens on `host`; empty to let its socket choose.

    A host may have several networks. The name by which the user or Slurm knows it shows which one the nodes share.
    """
    if args.advertise or host != "*":
        return args.advertise
    return own_address(args.master_host, keeps_alias=True) or own_address(environ.get("SLURMD_NODENAME", ""))


def _former_address(directory: RunDirectory, attempt: int, host: str) -> str:
    """Return the address that the attempt's previous controller has published, if it is one of this host's.

    The agents are known to reach that address. A new choice would pass it over while its link is down.
    """
    if host != "*":
        return ""
    with suppress(EndpointError, WireError):
        endpoint = Endpoint.read(directory.endpoint)
        if endpoint is not None and endpoint.attempt == attempt:
            former, _ = split_address(endpoint.address)
            return own_address(former)
    return ""


def retries_of(settings: Settings, sources: Mapping[str, str], environ: Mapping[str, str]) -> Settings:
    """Return `settings` with job retries disabled, unless the user set them or Slurm can requeue the job.

    A job that was started by hand should exit with the code of its failure, not with the requeue code.
    """
    if "num_job_retries_on_failure" in sources or "SLURM_JOB_ID" in environ:
        return settings
    return replace(settings, num_job_retries_on_failure=0)


def _leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and its nested groups, or else `error` itself."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    group = cast("BaseExceptionGroup[BaseException]", error)
    return [leaf for inner in group.exceptions for leaf in _leaves(inner)]

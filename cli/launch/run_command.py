"""`perdure run [options] -- python train.py ...`: runs this node's agent, and the controller if needed."""

import argparse
import json
import os
import shutil
import socket
import stat
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from ...protocol.arguments import arguments_of, digest_of
from ...protocol.config.rules import ConfigurationError, Violation, size_violations
from ...protocol.exit_codes import ExitCode
from ...protocol.frameworks import framework_of
from ...protocol.host.files import OUTAGE
from ...protocol.host.lookup import refresh_lookup
from ...protocol.run_files.keys import KeysError, keys_from_environment
from ...protocol.run_files.settings_files import encode_files
from ...worker_runtime.agent import requirements
from ...worker_runtime.agent.options import FORWARDED, AgentOptions
from ...worker_runtime.agent.service import run_agent
from ...worker_runtime.shared.environment_rules import Stack, check_environment, check_versions, observe
from .. import configuration, early_signals
from ..options import Parser
from ..printing import print_note
from . import cluster_defaults, framework_option, front_ends, joining, kept_launch, nested_launchers, torchrun_options
from .active_python import advice_for_failed_import
from .container_prefix import LOST, check_requeue_command, has_lost_variables
from .container_runs import check_run_dir
from .launch_registry import sibling_directories, sibling_name
from .launcher import AgentIdentity, add_job_arguments, find_place, find_run_dir, is_whole_step
from .peer_options import ignoring
from .private_runs import describe_move, move_if_exposed
from .slurm_step import Membership, export_job_name, join_allocation

PERDURE = (sys.executable, "-P", "-c", "import sys; from perdure.cli.main import main; sys.exit(main())")


def add_arguments(parser: Parser) -> None:
    count = "Start N ranks on this node; gpu, cpu or auto starts one per device. (default: 1)"
    parser.add_argument("--nproc", type=torchrun_options.ranks, metavar="N", help=count)
    parser.add_argument(
        "--plain",
        action=argparse.BooleanOptionalAction,
        help="Run COMMAND as an unmodified script, without any adapter. (default: detected from its source)",
    )
    framework_option.add_argument(parser)
    add_job_arguments(parser)
    parser.add_argument(
        "--agents",
        type=int,
        metavar="N",
        help="Number of agents in the job, usually one per node. (default: the tasks of the Slurm step, otherwise 1)",
    )
    parser.add_argument(
        "--external-controller",
        action="store_true",
        help="Start no controller, and wait for `perdure controller` with the same run directory.",
    )
    # A directory that the batch script has created outside the container.
    parser.add_argument("--require-dir", type=Path, action="append", default=[], help=argparse.SUPPRESS)
    joining.add_arguments(parser)
    torchrun_options.add_arguments(parser)
    configuration.add_arguments(parser)
    parser.add_argument(
        "program", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="The command that each rank runs."
    )


def main(args: argparse.Namespace) -> int:
    """Run the agent until the job is over. Returns the job's exit code."""
    try:
        joining.export_keys(args, os.environ)
        export_job_name(args.job, os.environ)
        given_command = kept_launch.describe_command(args)
        replacement, notes = front_ends.apply(args, os.environ)
        notes += torchrun_options.apply(args, os.environ)
        command = replacement or torchrun_options.command_of(args, os.environ)
        place = find_place(os.environ, args.job, args.agents)
        way = joining.plan(args, os.environ, alone=place.alone)
        is_external = way.is_external or args.external_controller
        place = replace(place, job=args.job or place.job, alone=place.alone and not is_external)
        torchrun_options.check_node_rank(args, alone=place.alone)
        stack = observe(os.environ)
        run_dir = find_run_dir(os.environ, args.run_dir, place.job)
        run_dirs = sibling_directories(run_dir) if "SLURM_JOB_ID" in os.environ else [run_dir]
        read_launch = partial(kept_launch.read, args, os.environ, given_command, is_by_address=bool(way.address))
        own = read_launch(run_dirs)
        gpus = torchrun_options.visible_gpus(os.environ, os.listdir("/dev"))
        launch = nested_launchers.Launch(args.own_words, args.nproc, place.agents, gpus, args.framework)
        nested_launchers.check(command, launch, os.environ)
        obstacle = _obstacle_to_adapter(args, stack)
        if own.earlier is not None:
            rank_command = kept_launch.repeat(own.earlier, command, os.environ)
        else:
            rank_command = framework_option.apply(
                args.framework, command, os.environ, is_unmodified=args.plain, obstacle=obstacle
            )
        command, is_unmodified, is_framework_detected, lines = rank_command
        notes += lines
        torchrun_options.check_virtual_local_rank(args, os.environ, is_unmodified=is_unmodified)
        local_addr = "" if place.alone else torchrun_options.local_address(args)
        if place.alone and args.local_addr:
            notes.append(ignoring("--local-addr", "the ranks of a single-node job connect over loopback"))
        wrong = check_environment(os.environ, stack, is_unmodified=is_unmodified)
        wrong += _argument_violations(args.nproc, place, command) + _run_dir_violations(run_dir)
        wrong += _mount_violations(args.require_dir)
        too_large = size_violations(own.chosen.settings, args.nproc) if place.alone and args.nproc > 0 else []
        if args.require_dir and "SLURM_JOB_ID" not in os.environ:  # the generated script's settings are lost too
            wrong.append(LOST)
        elif not has_lost_variables(os.environ):
            wrong += too_large
        elif too_large:
            wrong.append(LOST)
        else:
            notes.append("{}: {}; {}".format(*LOST.parts))
        if wrong:
            raise ConfigurationError(wrong)
        keys_from_environment(os.environ)
    except (ConfigurationError, KeysError) as error:
        print_note("run", error)
        return ExitCode.USAGE
    if lacking := requirements.missing() or requirements.too_few_files(args.nproc):
        print_note("run", lacking)
        return ExitCode.USAGE
    is_one_node = place.agents == 1 or (place.agents == place.tasks_on_node and not way.address)
    # A controller that the user starts would not follow the move.
    if is_one_node and not is_external and not args.require_dir and (moved := move_if_exposed(run_dir)):
        notes.append(describe_move(run_dir, moved))
        run_dir = moved
    notes += check_run_dir(run_dir, place, os.environ, is_by_address=way.address is not None)
    order = place.order if args.node_rank is None else args.node_rank
    notes += _slurm_notes(is_generated=bool(args.require_dir))
    member = join_allocation(args, os.environ, place, own.chosen.settings, run_dir, way)
    if member is not None and member.index:
        run_dir = member.registry.directory_of(member.index)
        # Nodes that join by address may each have a table of their own, but must agree on the ID.
        place = replace(place, job=place.job if way.address else sibling_name(place.job, member.index))
        notes.append(f"the allocation has several jobs; this one is {place.job}, with the run directory {run_dir}")
    if member is not None and (member.index or len(run_dirs) > 1):
        own = read_launch([run_dir])
    for note in dict.fromkeys((*notes, *own.notes)) if order == 0 or place.alone else ():
        print_note("run", note)
    leads_step = member is not None and member.may_lead
    is_external = is_external or (member is not None and member.sibling.is_external and place.alone)
    leads = not is_external and (place.alone or leads_step or torchrun_options.leads(args))
    if own.error is not None:
        if leads:
            raise own.error
        print_note("run", f"this node continues the job without its settings files: {own.error}")
    controller = (*_controller_command(place, run_dir, own.chosen, own.args, member), *way.controller_options())
    controller += "--of-command", kept_launch.digest_of(given_command, None)
    controller += "--of-launch", str(args.nproc), digest_of(arguments_of(command))
    options = AgentOptions(
        job=place.job,
        agent=place.agent,
        node=place.node,
        host=socket.gethostname(),
        order=order,
        expected=place.agents,
        min_agents=torchrun_options.min_agents(args),
        has_node_rank=args.node_rank is not None and args.rdzv_backend != "c10d",  # c10d disregards the index
        group=place.group,
        run_dir=run_dir,
        command=tuple(command),
        slots=args.nproc,
        is_unmodified=is_unmodified,
        is_framework_detected=is_framework_detected,
        may_attach=not args.plain and obstacle is None and not framework_of(command),
        settings=own.chosen.settings,
        given=own.chosen.given,
        stack=stack,
        gpus=gpus,
        first_index=place.local_id * args.nproc if place.tasks_on_node > 1 else 0,
        controller=controller if leads else (),
        leads_step=leads_step,
        takeover_delay_s=member.takeover_delay_s if member is not None else 0.0,
        requeue=(*PERDURE, "requeue", "--run-dir", str(member.registry.run_dir if member else run_dir)),
        other_jobs=member.other_jobs if member is not None else list[str],
        failover=() if place.alone else _controller_of(place, run_dir, "--failover", "--owner", str(os.getpid())),
        address=way.dialled(leads=leads),
        master_host=way.given_host,
        is_unnamed=way.is_unnamed or (member is not None and member.begins_attempt),
        plain_text=way.plain_text,
        evictable=cluster_defaults.is_evictable(os.environ, args.nnodes),
        forwarded=args.signals_to_handle or FORWARDED,
        logs=args.logs,
        role=args.role or "default",
        virtual_local_rank=bool(args.virtual_local_rank),
        is_whole_step=is_whole_step(os.environ, place),
        numa_binding=args.numa_binding or "",
        has_macros=args.program[0] != "--",
        local_addr=local_addr,
        import_advice=advice_for_failed_import(command, os.environ),
        command_digest=own.digest,
        signalled=early_signals.hold(),
    )
    code = run_agent(options)
    renamed: int | None = args.ft_no_restart_exit_code
    return renamed if renamed is not None and code == ExitCode.NO_PROGRESS else code


def _slurm_notes(*, is_generated: bool) -> list[str]:
    """Return warnings about the task's environment. is_generated: `perdure slurm` has written the step's command"""
    if is_generated:
        lost = "the batch script's settings have not reached this task: pass on all variables PERDURE_*"
        return [] if "PERDURE_RUN_DIR" in os.environ else [lost]
    notes = list(check_requeue_command(os.environ))
    if os.environ.get("SLURM_STEP_NUM_NODES", "1") != "1" and not shutil.which("scancel"):
        fix = "if the batch script's node is lost, cancel the job when training has ended"
        notes.append(f"scancel is not in PATH: {fix}")
    return notes


def _obstacle_to_adapter(args: argparse.Namespace, stack: Stack) -> str | None:
    """Return why the launch would be refused for any but an unmodified script, or None."""
    if args.virtual_local_rank:
        return "--virtual-local-rank hides the node's other GPUs"
    if stack.cuda and (too_old := check_versions(stack)):
        return f"{too_old[0].given} is too old"
    return None


def _argument_violations(nproc: int, place: AgentIdentity, command: list[str]) -> list[Violation]:
    found: list[Violation] = []
    if nproc < 1:
        found.append(Violation((), "a node needs at least one rank", "give --nproc 1 or more", f"--nproc {nproc}"))
    if place.agents < 1:
        found.append(
            Violation((), "a job needs at least one agent", "give --agents 1 or more", f"--agents {place.agents}")
        )
    if not command:
        found.append(
            Violation((), "a command is required", "end the line with `-- python train.py ...`", "nothing after --")
        )
    return found


def _mount_violations(directories: list[Path]) -> list[Violation]:
    for path in directories:
        refresh_lookup(path)
    rule = "every task must see this directory of the batch script, or what the job writes there would be lost"
    options = "`perdure slurm --srun container-mounts`, or --bind in its --prefix"
    fix = f"use a shared file system, and mount it at the same path with {options}"
    return [Violation((), rule, fix, str(path)) for path in directories if not os.path.isdir(path)]


def _run_dir_violations(run_dir: Path) -> list[Violation]:
    """Return a violation if the run directory can never be created.

    A missing directory is fine, because the controller creates it, or its file system is mounted later. So is an
    outage of that file system, for which the job waits.
    """
    for path in (run_dir, *run_dir.parents):
        try:
            if stat.S_ISDIR(os.stat(path).st_mode):
                break
            why = f"{path} is not a directory"
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            if error.errno in OUTAGE:
                break
            why = f"{path}: {error.strerror}"
        rule = f"the run directory must exist or be creatable: {why}"
        return [Violation((), rule, "choose another directory with --run-dir", f"run directory {run_dir}")]
    return []


def _controller_command(
    place: AgentIdentity,
    run_dir: Path,
    chosen: configuration.Configuration,
    args: argparse.Namespace,
    member: Membership | None,
) -> tuple[str, ...]:
    """Return the command that starts a controller with this agent's configuration.

    For a single-node job, the controller exits with this agent, and by default listens on 127.0.0.1.
    """
    knobs = [*(["--config", args.config] if args.config else []), *chosen.command_line(args.translated)]
    knobs += ["--translated", json.dumps(args.translated)]
    if args.ft_file is not None:
        knobs += ["--ft-file", encode_files(args.ft_file)]
    if args.local_addr and not place.alone:  # for a job that is joined by address, a later --advertise overrides it
        knobs += ["--advertise", args.local_addr]
    command = _controller_of(place, run_dir, "--agents", str(place.agents), "--of-agent", *knobs)
    loopback = () if chosen.settings.network_interface else ("--host", "127.0.0.1")
    owner = "--owner", str(os.getpid())
    if member is not None:
        command += "--abandoned-attempt", str(member.sibling.abandoned_attempt)
    if member is not None and member.may_lead:
        is_local = cluster_defaults.is_only_slurm_node(os.environ) and not args.local_addr
        step = "--of-step", str(member.registry.run_dir), str(member.index)
        return (*command, *(loopback if is_local else ()), *owner, *step)
    return (*command, *loopback, *owner) if place.alone else command


def _controller_of(place: AgentIdentity, run_dir: Path, *more: str) -> tuple[str, ...]:
    return (*PERDURE, "controller", "--job", place.job, "--run-dir", str(run_dir), *more)

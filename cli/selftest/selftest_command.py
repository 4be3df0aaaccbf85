"""`perdure selftest`: injects real faults into a small job on this node, or under `srun` on several, and reports."""

import argparse
import os
import secrets
import shutil
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import write_atomic
from ...protocol.host.text import counted, size
from ...protocol.run_files.versions import encode_readable
from ...worker_runtime.selftest.cases import DEFAULT_STATE_BYTES, SelftestCase
from ...worker_runtime.shared.environment_rules import observe
from ..doctor.machine_checks import facts
from ..launch.launcher import find_place, in_slurm_step
from ..launch.torchrun_options import ranks, visible_gpus
from ..options import byte_count
from ..printing import UsageError, print_note
from .advice import advise
from .judging import CaseResult
from .leader import Leader
from .node_job import START_S, NodeJob, NodePlace
from .report import FORMAT_VERSION, HEADER, SHARED_GPU_NOTE, SelftestReport, figures, row, summary
from .selection import select, skip_reason
from .shared_directory import DEFAULT_PARENT, LeaderOrder, SelftestNode, SharedDirectory
from .waiting import SelftestAborted, SelftestInterrupted, Waiter

MIN_TIMEOUT_S, MAX_TIMEOUT_S = 10.0, 1200.0
"""The job's own timeouts are fractions of `--timeout`. They must stay above a heartbeat and below NCCL's timeouts."""
STORED_CHECKPOINTS = 3
"""The job keeps two checkpoints while it writes the third."""
SHARING_RANKS = 2
"""The ranks on a machine with one GPU. Most cases need a rank that survives the fault of another."""


def state_size(text: str) -> int:
    nbytes = byte_count(text)
    if nbytes < 1e6:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size of at least 1MB with a unit, such as 30GB or 512MiB")
    return nbytes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--nproc",
        type=ranks,
        metavar="N",
        help="Start N ranks per node. (default: one per GPU, or 2 that share a single GPU; with gloo 3, or 2 per node)",
    )
    add(
        "--backend",
        choices=("nccl", "gloo"),
        help="Process group backend. (default: nccl if this node has GPUs, else gloo)",
    )
    add("--cases", default="*", metavar="NAMES", help="Run the test cases that match patterns such as 'kill-*,leaks'.")
    add("--list", action="store_true", help="Print the names of the selected test cases and exit.")
    add(
        "--timeout",
        type=float,
        default=120.0,
        metavar="SECONDS",
        help="Timeout per test case; longer cases get a multiple. (default: 120)",
    )
    add(
        "--state-size",
        type=state_size,
        metavar="SIZE",
        help="Save and restore SIZE per rank, such as 30GB, and print the timeouts that such checkpoints need.",
    )
    add(
        "--report",
        type=Path,
        default=Path("perdure-selftest.json"),
        metavar="FILE",
        help="Write the test results to FILE as JSON. (default: %(default)s)",
    )
    add(
        "--run-dir",
        metavar="DIR",
        help="Directory for logs and checkpoints, shared by all nodes. (default: perdure-runs)",
    )
    add("--nnodes", type=int, metavar="N", help="Number of nodes, if they are not started by srun. (default: 1)")
    add("--node-rank", type=int, metavar="I", help="Index of this node, from 0. Use with --nnodes.")


def main(args: argparse.Namespace) -> int:
    """Run the self-test. Returns 0 if no case failed, 1 if one did, and 78 for a wrong command line."""
    cases = select(args.cases.split(","))
    if args.list:
        print(*(case.name for case in cases), sep="\n")
        return ExitCode.COMPLETED
    place, backend = _place_and_backend(args)
    _check(args, place, backend, cases)
    directory = SharedDirectory(_directory(args, place))
    waiter = Waiter()
    _announce(directory, place, backend)
    if place.index == 0:
        leader = Leader(directory, place, waiter, args.timeout, args.state_size or DEFAULT_STATE_BYTES)
        return _lead(args, cases, directory, leader, backend)
    try:
        return follow(directory, place, waiter, args.timeout)
    except (SelftestInterrupted, SelftestAborted) as error:
        print(f"perdure selftest on {place.name}: {error}", file=sys.stderr)
        return 128 + error.number if isinstance(error, SelftestInterrupted) else ExitCode.FAILED
    finally:
        directory.leave(place.index)


def _place_and_backend(args: argparse.Namespace) -> tuple[NodePlace, str]:
    found = find_place(os.environ, None, None)
    gpus = visible_gpus(os.environ, os.listdir("/dev"))
    nodes, index = (found.agents, found.order) if in_slurm_step(os.environ) else (1, 0)
    if args.nnodes is not None:
        nodes = args.nnodes
        index = 0 if args.nnodes == 1 else -1
    index = index if args.node_rank is None else args.node_rank
    backend = args.backend or ("nccl" if gpus else "gloo")
    nproc = args.nproc
    if nproc is None and backend == "nccl" and nodes == 1 and gpus == 1:
        return NodePlace(found.agent, index, nodes, SHARING_RANKS, shares_gpu=True), backend
    if nproc is None:
        nproc = max(gpus // found.tasks_on_node, 1) if backend == "nccl" else 3 if nodes == 1 else 2
    # Under WSL there are GPUs that cannot be counted from here.
    if backend == "nccl" and nproc > gpus and (gpus or not observe(os.environ).cuda):
        text = f"{found.node} has {counted(gpus, 'GPU')} for {counted(nproc, 'rank')}, and NCCL needs one for each"
        fix = "lower --nproc, request more GPUs, or pass --backend gloo"
        if nodes == 1 and gpus == 1:
            fix = "leave out --nproc, so that two ranks share the GPU, or pass --backend gloo"
        raise UsageError(f"{text}: {fix}")
    return NodePlace(found.agent, index, nodes, nproc), backend


def _check(args: argparse.Namespace, place: NodePlace, backend: str, cases: Sequence[SelftestCase]) -> None:
    """Raise UsageError if the options do not describe a self-test that can run."""
    if not 0 <= place.index < place.nodes:
        raise UsageError(f"--nnodes {place.nodes}: give at least 1 node, and each a --node-rank below that, from 0")
    if place.nproc < 1:
        raise UsageError(f"--nproc {place.nproc}: give at least 1 rank")
    if not MIN_TIMEOUT_S <= args.timeout <= MAX_TIMEOUT_S:
        raise UsageError(f"--timeout {args.timeout:g}: give between {MIN_TIMEOUT_S:g} and {MAX_TIMEOUT_S:g} seconds")
    world_size = place.nproc * place.nodes
    patterns = args.cases.split(",")
    reasons = [
        skip_reason(case, patterns, backend, place.nodes, world_size, shares_gpu=place.shares_gpu) for case in cases
    ]
    if all(reasons):
        raise UsageError(f"--cases {args.cases}: none of them can run here ({reasons[0]}); select others")
    if place.index == 0 and (args.report.is_dir() or not os.access(args.report.parent, os.W_OK)):
        raise UsageError(f"--report {args.report} cannot be written: name a file in a writable directory")
    if args.state_size:
        _check_state_size(args, place, cases)


def _check_state_size(args: argparse.Namespace, place: NodePlace, cases: Sequence[SelftestCase]) -> None:
    """Raise UsageError if `--state-size` would have no effect, or would fill the file system."""
    given = f"--state-size {size(args.state_size)}"
    if all(case.scenario != "checkpoint" for case in cases):
        raise UsageError(f"{given} applies to the case checkpoint: add it to --cases")
    if place.nproc * place.nodes < 2:
        raise UsageError(f"{given} applies to the case checkpoint, which needs two ranks: add a rank, or leave it out")
    parent = next(each for each in _directory(args, place).parents if os.path.exists(each))
    needed = STORED_CHECKPOINTS * args.state_size * place.nproc * place.nodes
    space = shutil.disk_usage(parent)
    if space.total and needed > space.free:
        text = f"{given} per rank needs {size(needed)}, but {parent} has {size(space.free)} free"
        raise UsageError(f"{text}: lower it, or pass another --run-dir")


def _directory(args: argparse.Namespace, place: NodePlace) -> Path:
    """Return the self-test's shared directory. All nodes derive the same name, which is unique where possible."""
    name = "selftest"
    if place.nodes == 1:
        name += f"-{secrets.token_hex(4)}"
    elif in_slurm_step(os.environ):
        name += "".join(f"-{os.environ.get(f'SLURM_{part}', 0)}" for part in ("JOB_ID", "RESTART_COUNT", "STEP_ID"))
    return Path(args.run_dir or DEFAULT_PARENT, name).absolute()


def _announce(directory: SharedDirectory, place: NodePlace, backend: str) -> None:
    try:
        directory.announce(place.index, SelftestNode(place.name, place.nproc, backend, facts(os.environ)))
    except UnicodeError as error:
        raise UsageError(f"an environment variable is not valid UTF-8: {error}") from None
    except OSError as error:
        if directory.node(place.index) is not None:
            text = f"{directory.path} is in use by, or left from, another self-test"
            raise UsageError(f"{text}: remove it, or pass another --run-dir") from None
        raise UsageError(f"cannot write to {directory.path} ({error.strerror}): pass another --run-dir") from None


def _lead(
    args: argparse.Namespace, cases: Sequence[SelftestCase], directory: SharedDirectory, leader: Leader, backend: str
) -> int:
    code = ExitCode.INTERNAL
    keep_logs = True
    try:
        report = _run_cases(args, cases, leader, backend)
        code = ExitCode.COMPLETED if report.passed else ExitCode.FAILED
        keep_logs = not report.passed
        print("", HEADER, *map(row, report.cases), *figures(report.cases), sep="\n")
        print("", summary(report.cases, report.duration_s), sep="\n")
        if report.shares_gpu:
            print(SHARED_GPU_NOTE)
        if report.timeouts:
            hint = "" if args.state_size else " (pass --state-size for those of checkpoints)"
            print(f"timeouts that follow from these measurements{hint}:", *report.timeouts, sep="\n  ")
        if report.error:
            print(f"FAILED: {report.error}")
        write_atomic(args.report, encode_readable(report))
        print(f"report: {args.report}" + (f"\nlogs: {directory.path}" if keep_logs else ""), flush=True)
    except SelftestInterrupted as error:
        code = 128 + error.number
        keep_logs = False
        print_note("selftest", error)
    finally:
        leader.dismiss(code)
        directory.clean(keep_logs=keep_logs)
    return code


def _run_cases(args: argparse.Namespace, cases: Sequence[SelftestCase], leader: Leader, backend: str) -> SelftestReport:
    began = time.monotonic()
    started = datetime.now(UTC).isoformat(timespec="seconds")
    results: dict[str, CaseResult] = {}
    error = ""

    def show(text: str) -> None:
        print(f"[{time.monotonic() - began:4.0f} s] {text}", file=sys.stderr, flush=True)

    try:
        leader.gather()
        patterns = args.cases.split(",")
        for case in cases:
            nodes = len(leader.nodes)
            if reason := skip_reason(case, patterns, backend, nodes, leader.world_size, shares_gpu=leader.shares_gpu):
                results[case.name] = CaseResult(case.name, "skip", reason)
        pending = [case for case in cases if case.name not in results]
        size = f"{counted(leader.world_size, 'rank')} on {counted(len(leader.nodes), 'node')}"
        if leader.shares_gpu:
            size += ", sharing its only GPU (--nproc 1 starts one rank)"
        show(f"{counted(len(pending), 'case')} with {backend}, {size}")
        for number, result in enumerate(leader.run(pending, show), 1):
            results[result.name] = result
            show(f"{number}/{len(pending)} {result.name}: {result.status}")
    except SelftestAborted as aborted:
        error = str(aborted)
    rows = [results.get(case.name) or CaseResult(case.name, "skip", "not run: the self-test failed") for case in cases]
    loaded = {k: v for rank in leader.ranks[:1] for k, v in rank.items() if k in ("torch", "CUDA", "NCCL")}
    return SelftestReport(
        format_version=FORMAT_VERSION,
        passed=not error and all(each.status != "fail" for each in rows),
        error=error,
        started=started,
        duration_s=round(time.monotonic() - began, 1),
        backend=backend,
        versions=facts(os.environ) | loaded,
        nodes=leader.nodes,
        ranks=leader.ranks,
        cases=rows,
        state_bytes=args.state_size or DEFAULT_STATE_BYTES,
        timeouts=list(advise(rows, is_sized=args.state_size is not None)),
        shares_gpu=leader.shares_gpu,
    )


def follow(directory: SharedDirectory, place: NodePlace, waiter: Waiter, timeout_s: float) -> int:
    """Run the self-test jobs that node 0 orders, and return the exit code. Raises SelftestAborted if it is silent."""
    order = waiter.until(directory.order, 2 * timeout_s)
    if order is None:
        where = f"{directory.path} within {2 * timeout_s:g} s"
        raise SelftestAborted(f"node 0 did not appear in {where}: use a --run-dir that all nodes share")
    while order.job is not None:
        with NodeJob(order.job, place, order.world_size) as running:
            order = _next_order(directory, waiter, order, running, max(START_S, order.job.timeout_s))
    return order.exit_code


def _next_order(
    directory: SharedDirectory, waiter: Waiter, current: LeaderOrder, running: NodeJob, within_s: float
) -> LeaderOrder:
    def changed() -> LeaderOrder | None:
        order = directory.order()
        return None if order == current else order

    # The agent has its own timeouts and exits if the controller is lost, so this loop ends.
    while True:
        has_ended = running.exit_code() is not None
        if (order := waiter.until(changed, within_s)) is not None:
            return order
        if has_ended:
            raise SelftestAborted(f"node 0 sent no order for {within_s:g} s after the job: {running.last_output()}")

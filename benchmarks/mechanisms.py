"""Measure what each mechanism for keeping unsaved steps saves per fault, in the workload for which it exists.

Each case runs one job of two ranks with the mechanism and one without it, and kills a rank at the same moments. Both
use a temporary copy of the package, in which writes are slowed down and the mechanism can be disabled. Reads are not
slowed down, which favours the job without the mechanism. The state, its copies and the restarts are real, but the steps
and the set-up mostly wait, as for a device.

With slow storage, times are a twentieth of a job with steps of 5 s and a set-up of 30 s, whose checkpoint takes 30 s on
a local disk and 60 s on shared storage.

The time lost is that from the first step of one round to the first of the next, less the usual time of the steps that
the job has gained. It thus includes the restart, the repeated steps and the stalls for checkpoints.
"""

import json
import os
import random
import re
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from harness import PERDURE, Event, Job, argument_parser, isolate_network, parse_options, report

ROOT = Path(__file__).resolve().parents[1]
SUBPACKAGES = ("checkpoint_io", "cli", "controller", "integrations", "launchers", "protocol", "worker_runtime")
SHARD_WRITER = "checkpoint_io/storage/commits/rename/shard.py"
RANKS = 2
STEP_S = 0.25
TENSOR_MB = 4
ROUND_LIMIT_S = 60


class Patch(NamedTuple):
    """A statement that is inserted at the start of a function."""

    path: str
    function: str
    statement: str


class Case(NamedTuple):
    """A workload, and the patch that disables the mechanism.

    Attributes:
        fault_s: The range of the time from a round's first step to its fault.
        local_s, durable_s: The time that is added to the write of a checkpoint.
        is_resilient: The training is a resilient function, and the job has a hot spare.
    """

    off: Patch
    flags: tuple[str, ...]
    is_sharded: bool
    fault_s: tuple[float, float]
    state_mb: int = 48
    setup_s: float = 1.5
    local_s: float = 1.5
    durable_s: float = 3.0
    is_local_full: bool = False
    is_resilient: bool = False


NO_STANDBY = Patch(
    "checkpoint_io/settings.py", "of", "settings = msgspec.structs.replace(settings, standby_interval=None)"
)
NO_STAGING = Patch("controller/core/saves/after_fault/rescue.py", "_is_staged", "return False")
NO_CARRYING = Patch("controller/core/saves/after_fault/writes.py", "allows_carrying", "return False")
NO_SPILLS = Patch("controller/core/saves/tiers/spills.py", "_next_spill", "return 0")
NO_EARLY_WRITER = Patch("worker_runtime/rank/preloading/preparation.py", "_start_writer", "return")

SCRIPT = (f"--nproc={RANKS}", "--framework=loop")
RESILIENT = (f"--nproc={RANKS + 1}", f"--active-world-size={RANKS}", "--granularity=rank", "--no-plain")
RARE = "--save-interval=10000"
LOCAL = "--non-persistent-local-ckpt-dir={tiers}/local"
RARE_LOCAL = (RARE, LOCAL, "--non-persistent-save-interval=1000")
AUTOMATIC = (RARE, LOCAL, "--non-persistent-save-interval=auto")
FIXED = ("--save-interval=48", LOCAL, "--non-persistent-save-interval=4")
IN_MEMORY: dict[str, Any] = {"state_mb": 480, "setup_s": 0.0, "local_s": 0.0, "is_resilient": True}

CASES = {
    "standby": Case(NO_STANDBY, AUTOMATIC, is_sharded=True, fault_s=(3, 7)),
    "standby-large": Case(NO_STANDBY, AUTOMATIC, is_sharded=True, fault_s=(2, 3), state_mb=480, setup_s=0, local_s=0),
    "staged-rescue": Case(NO_STAGING, (RARE,), is_sharded=False, fault_s=(6, 8)),
    "staged-rescue-large": Case(NO_STAGING, RARE_LOCAL, is_sharded=False, fault_s=(3, 3.25), **IN_MEMORY),
    "early-writer": Case(
        NO_EARLY_WRITER, RARE_LOCAL, is_sharded=False, fault_s=(3, 3.25), **IN_MEMORY | {"state_mb": 48}
    ),
    "carried-write": Case(NO_CARRYING, ("--save-interval=16",), is_sharded=True, fault_s=(4.5, 8.5)),
    "spill": Case(NO_SPILLS, FIXED, is_sharded=True, fault_s=(13, 25), durable_s=1.5, is_local_full=True),
}


# ---- a rank ---------------------------------------------------------------------------------------------------


def fault_moments(case: Case, faults: int) -> list[float]:
    """Return one moment from each equal part of the case's range, in random order."""
    generator = random.Random(0)
    first, last = case.fault_s
    moments = [first + (last - first) * (part + generator.random()) / faults for part in range(faults)]
    generator.shuffle(moments)
    return moments


def build(case: Case) -> tuple[Any, Any]:
    """Return a small model, and the parameters that give the state its size without costing a step any time."""
    import torch
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Shard

    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    count = case.state_mb // TENSOR_MB
    elements = TENSOR_MB * 1_000_000 // 4
    if not case.is_sharded:
        bulk = torch.nn.ParameterList(torch.ones(elements) for _ in range(count))
        return torch.nn.parallel.DistributedDataParallel(model), bulk
    mesh = torch.distributed.init_device_mesh("cpu", (RANKS,))
    shards = (DTensor.from_local(torch.ones(elements // RANKS), mesh, [Shard(0)]) for _ in range(count))
    return fully_shard(model, mesh=mesh), torch.nn.ParameterList(shards)


def train(case: Case, faults: int, events: str) -> None:
    import torch

    import perdure

    torch.distributed.init_process_group("gloo")
    model, bulk = build(case)
    optimizer = torch.optim.AdamW([*model.parameters(), *bulk])
    time.sleep(case.setup_s)
    round = perdure.current_round()
    timer = None
    if round.rank == 1 and round.index < faults:
        timer = threading.Timer(fault_moments(case, faults)[round.index], os.kill, (os.getpid(), signal.SIGKILL))
    for step, _ in perdure.steps(model=model, bulk=bulk, optimizer=optimizer):
        optimizer.zero_grad()
        time.sleep(STEP_S)
        model(torch.ones(1, 8)).sum().backward()
        optimizer.step()
        if round.rank == 0:
            with open(events, "a") as file:
                print(json.dumps({"t": time.monotonic(), "round": round.index, "step": step}), file=file)
        if timer is not None and timer.ident is None:
            timer.start()


def run_rank(case: Case, faults: int, events: str) -> None:
    import torch._dynamo  # so that the hot spare has imported all that a round needs
    import torch.distributed.fsdp  # noqa: F401

    import perdure

    if case.is_resilient:
        perdure.resilient(lambda round: train(case, faults, events))()
    else:
        train(case, faults, events)


# ---- the jobs -------------------------------------------------------------------------------------------------


def storage_patches(case: Case) -> list[Patch]:
    is_local = "'/local/' in self._directory"
    shard_bytes = case.state_mb * 1e6 / RANKS
    delay = f"({case.local_s} if {is_local} else {case.durable_s}) * sum(map(len, chunk)) / {shard_bytes}"
    patches = [Patch(SHARD_WRITER, "_write_hashed", f"import time; time.sleep({delay})")]
    if case.is_local_full:
        patches.append(Patch(SHARD_WRITER, "_note_free_space", f"if {is_local}: raise OSError(errno.ENOSPC, 'full')"))
    return patches


def patched(source: str, patch: Patch) -> str:
    definition = rf"^( *)def {patch.function}\(.*:\n"
    source, count = re.subn(definition, rf"\g<0>\1    {patch.statement}\n", source, flags=re.MULTILINE)
    if count != 1:
        raise LookupError(f"{patch.path} defines {patch.function} {count} times instead of once; update the patch")
    return source


def copy_package(package: Path, patches: Sequence[Patch]) -> None:
    shutil.copytree(ROOT / "api", package)
    for name in SUBPACKAGES:
        shutil.copytree(ROOT / name, package / name)
    for patch in patches:
        file = package / patch.path
        file.write_text(patched(file.read_text(), patch))


@contextmanager
def running(name: str, faults: int, patches: Sequence[Patch]) -> Iterator[Job]:
    case = CASES[name]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as tiers, Job() as job:
        packages = job.folder / "site-packages"
        copy_package(packages / "perdure", [*storage_patches(case), *patches])
        flags = [f"--run-dir={job.folder}/run", f"--save={tiers}/durable", "--most-recent-k=2"]
        flags += [flag.format(tiers=tiers) for flag in case.flags]
        flags += ["--rescue=on", "--preload=torch.distributed.fsdp,torch.distributed.tensor"]
        flags += RESILIENT if case.is_resilient else SCRIPT
        rank = [os.path.abspath(__file__), f"--cases={name}", f"--faults={faults}", f"--as-rank={job.events_file}"]
        command = [*PERDURE, "run", *flags, "--", sys.executable, *rank]
        job.essential.append(job.start(command, PYTHONPATH=str(packages)))
        yield job


def finished_steps(job: Job, faults: int) -> list[Event]:
    deadline = time.monotonic() + ROUND_LIMIT_S * (faults + 1)

    def is_over() -> bool:
        time.sleep(STEP_S)  # frequent polling would take CPU time from the jobs
        return bool(job.events(round=faults))

    job.wait_for("step after the last fault", is_over, deadline - time.monotonic())
    return job.events()


def run_both(name: str, faults: int) -> list[list[Event]]:
    """Return the steps with and without the mechanism. Only jobs that wait for slow storage run at the same time."""
    case = CASES[name]
    sides = [running(name, faults, []), running(name, faults, [case.off])]
    batches = [sides] if case.local_s else [[side] for side in sides]
    steps: list[list[Event]] = []
    for batch in batches:
        with ExitStack() as stack:
            jobs = [stack.enter_context(side) for side in batch]
            steps += [finished_steps(job, faults) for job in jobs]
    return steps


# ---- the figures ----------------------------------------------------------------------------------------------


def usual_step_s(steps: Sequence[Event]) -> float:
    return statistics.median(new["t"] - old["t"] for old, new in pairwise(steps) if old["round"] == new["round"])


def lost_s(steps: Sequence[Event], step_s: float) -> list[float]:
    firsts: dict[int, Event] = {}
    for event in steps:
        firsts.setdefault(event["round"], event)
    return [new["t"] - old["t"] - (new["step"] - old["step"]) * step_s for old, new in pairwise(firsts.values())]


def mean_with_interval(values: Sequence[float]) -> str:
    """Return the mean with its 95 % confidence interval, from a bootstrap."""
    generator = random.Random(0)
    means = [statistics.fmean(generator.choices(values, k=len(values))) for _ in range(2000)]
    low, *_, high = statistics.quantiles(means, n=40)
    return f"{statistics.fmean(values):.3f} ({low:.3f} to {high:.3f})"


def measure(name: str, faults: int) -> dict[str, Any]:
    sides = run_both(name, faults)
    step_s = min(map(usual_step_s, sides))
    on, off = (lost_s(steps, step_s) for steps in sides)
    saved = [lost_off - lost_on for lost_on, lost_off in zip(on, off, strict=True)]
    repeated_on, repeated_off = (len(steps) - steps[-1]["step"] for steps in sides)
    return {
        "name": name,
        "faults": faults,
        "step_s": round(step_s, 3),
        "lost_on_s": mean_with_interval(on),
        "lost_off_s": mean_with_interval(off),
        "saved_s": mean_with_interval(saved),
        "saved_percent": round(100 * sum(saved) / sum(off)),
        "repeated_on": round(repeated_on / faults, 1),
        "repeated_off": round(repeated_off / faults, 1),
    }


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--faults", type=int, default=20, help="the number of faults in each job")
    parser.add_argument("--as-rank", metavar="EVENTS", help="run as a rank of a job that this benchmark starts")
    options = parse_options(parser, cases=["standby"], faults=3)
    if options.as_rank:
        run_rank(CASES[options.cases[0]], options.faults, options.as_rank)
        return
    isolate_network()
    report("mechanisms", [], options.json, cases=[measure(name, options.faults) for name in options.cases])


if __name__ == "__main__":
    main()

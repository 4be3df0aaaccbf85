"""Counts the finished steps that each kind of fault loses, and the share of a published mix of faults that keeps work.

    tests/stubcuda/run build/cuda/bin/python benchmarks/fault_mix.py

Each column is one job on stub GPUs, with two nodes and a hot spare for each node that a fault takes away. It has the
README's settings, or those for a large job, and ends before its first periodic checkpoint in `save`. Its final weights
are compared with those of torchrun. benchmarks/README.md describes the method.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import harness
from harness import PEERS, PERDURE, BenchmarkFailed, Event, Job
from published_faults import LLAMA_3, UPDATE_SHARE, shares_of

RANKS_PER_NODE = {"ddp": 1, "fsdp2": 1, "hsdp": 2, "bridge": 1}
TRAINING_NODES = 2
SETTINGS = {
    "readme": [],
    "large": ["--non-persistent-local-ckpt-dir=local", "--non-persistent-save-interval=auto", "--replication=1"],
    "every-step": ["--standby-interval=1"],
}
README_FLAGS = ["--save=save", "--save-interval=500", "--most-recent-k=3"]
BRIDGE_FLAGS = ["--framework=megatron", "--preload=perdure.tests.integrations.megatron.bridge_imports"]
"""Bridge's own configuration has the README's settings."""

USUAL_FAULTS = ["update", "xid79", "sigkill", "oom", "network", "hang", "ecc", "node"]
"""`update` is first, because a short round after a rescue may end before its first standby checkpoint."""
FURTHER_FAULTS = ["sticky", "gpu_abort", "gpu_hang"]
TAKE_A_NODE = {"ecc", "xid79", "node", "gpu_abort", "gpu_hang"}

SILENCE_S = 600.0
"""A job has failed if its trainers report nothing for this long."""


class Source(StrEnum):
    """What the round after a fault resumes from."""

    RESCUE = "rescue"
    STANDBY = "standby"
    LOCAL = "local checkpoint"
    EARLIER = "earlier checkpoint"


class Cell(NamedTuple):
    lost_steps: int
    source: Source


class Column(NamedTuple):
    """The outcome of one job: a cell for each fault from which it has recovered, and each rank's final weights."""

    cells: dict[str, Cell]
    digests: dict[int, str]


# ---- running the jobs -----------------------------------------------------------------------------------------


@contextlib.contextmanager
def new_job(name: str, options: argparse.Namespace) -> Iterator[tuple[Job, dict[str, str]]]:
    """Yield a job in its own working directory, and the environment that gives it stub GPUs of its own."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as gpus, Job() as job, contextlib.chdir(job.folder):
        try:
            yield job, {"STUBCUDA_DIR": gpus, "CUDA_VISIBLE_DEVICES": "0,1,2,3"}
        finally:
            job.kill_all()
            if options.keep is not None:
                keep_logs(job, options.keep / name)
            harness.progress(f"{name} has ended")


def keep_logs(job: Job, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for path in (job.events_file, *job.folder.glob("*.log"), *job.folder.glob("run/perdure.*")):
        shutil.copy(path, folder)


def ranks_per_node(layout: str, options: argparse.Namespace) -> int:
    return options.ranks_per_node or RANKS_PER_NODE[layout]


def trainer(job: Job, layout: str, options: argparse.Namespace) -> list[str]:
    script = "fault_mix_torch.py"
    if layout == "bridge":
        script = "fault_mix_bridge.py"
    steps = options.period * len(options.faults) + 3
    return [str(PEERS / script), f"--folder={job.folder}", f"--layout={layout}", f"--steps={steps}"]


def run_reference(layout: str, options: argparse.Namespace) -> dict[int, str]:
    """Return the digests of a training without perdure and without faults."""
    world_size = TRAINING_NODES * ranks_per_node(layout, options)
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={world_size}"]
    with new_job(f"{layout}-reference", options) as (job, environment):
        command = [*torchrun, f"--master-port={harness.free_port()}", *trainer(job, layout, options)]
        job.essential.append(job.start(command, **environment))
        job.wait_for("final weights", lambda: len(digests_of(job)) == world_size, SILENCE_S)
        return digests_of(job)


def run_column(layout: str, settings: str, options: argparse.Namespace) -> Column:
    nproc = ranks_per_node(layout, options)
    world_size = TRAINING_NODES * nproc
    nodes = TRAINING_NODES + sum(fault in TAKE_A_NODE for fault in options.faults)
    flags = [
        *(BRIDGE_FLAGS if layout == "bridge" else README_FLAGS),
        *SETTINGS[settings],
        "--job=faults",
        "--run-dir=run",
        f"--nnodes={nodes}",
        f"--nproc={nproc}",
        f"--active-world-size={world_size}",
        f"--soft-timeout={options.timeout}",
        f"--heartbeat-timeout={options.timeout}",
        f"--heartbeat-interval={options.timeout / 5}",
    ]
    faults = [f"--period={options.period}", f"--step-seconds={options.step_seconds}", "--faults", *options.faults]
    with new_job(f"{layout}-{settings}", options) as (job, environment):
        for index in range(nodes):
            command = [*PERDURE, "run", *flags, f"--node-rank={index}", *trainer(job, layout, options), *faults]
            job.essential.append(job.start(command, PERDURE_NODE=f"n{index}", **environment))
        try:
            follow(job, world_size)
        except BenchmarkFailed as error:
            harness.progress(f"{layout} with the {settings} settings: {error}")
        return Column(cells_of(job.events(), saves_after_faults(job)), digests_of(job))


def follow(job: Job, world_size: int) -> None:
    """Wait for the final weights, and take away the node that a trainer names."""
    seen = 0

    def has_news() -> bool:
        return len(job.events()) > seen

    while len(digests_of(job)) < world_size:
        job.wait_for("progress", has_news, SILENCE_S)
        seen = len(job.events())
        for fault in job.events("fault", fault="node"):
            freeze_node(job, fault["node"])
            shutil.rmtree(job.folder / "local" / fault["node"], ignore_errors=True)


def freeze_node(job: Job, node: str) -> None:
    """Stop the job's processes on one node. Like a node without power, it then closes no connection.

    A controller there is killed instead, because on this one machine a stopped controller would keep its lock.
    """
    for pid in job.members():
        with contextlib.suppress(OSError):  # the process has exited
            if f"PERDURE_NODE={node}".encode() not in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                continue
            if b"controller" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
                os.kill(pid, signal.SIGKILL)
            else:
                os.kill(pid, signal.SIGSTOP)


# ---- the results ----------------------------------------------------------------------------------------------


def digests_of(job: Job) -> dict[int, str]:
    return {event["rank"]: event["digest"] for event in job.events("ended")}


def saves_after_faults(job: Job) -> dict[tuple[int, int], Source]:
    """Return the rescues and the standby checkpoints that the job has written, by their round and step."""
    saves: dict[tuple[int, int], Source] = {}
    for path in job.folder.glob("run/perdure.jsonl"):
        *complete, _ = path.read_text().split("\n")
        for line in map(json.loads, complete):
            key = line.get("round"), line.get("step")
            if line["event"] == "standby":
                saves[key] = Source.STANDBY
            elif line["event"] == "rescue":  # a standby checkpoint of the last finished step has both lines
                saves.setdefault(key, Source.RESCUE)
            elif line["event"] == "no_rescue" and saves.get(key) is Source.RESCUE:
                del saves[key]
    return saves


def cells_of(events: list[Event], saves: dict[tuple[int, int], Source]) -> dict[str, Cell]:
    resumed_from: dict[int, int] = {}
    for event in events:
        if event["kind"] == "step":
            resumed_from.setdefault(event["round"], event["finished"])
    cells: dict[str, Cell] = {}
    for fault in (event for event in events if event["kind"] == "fault"):
        later_rounds = [round for round in resumed_from if round > fault["round"]]
        if not later_rounds:
            continue
        step = resumed_from[min(later_rounds)]
        if step <= max(fault["stored"], resumed_from[fault["round"]]):
            source = Source.EARLIER
        else:
            source = saves.get((fault["round"], step), Source.LOCAL)
        cells[fault["fault"]] = Cell(max(fault["finished"] - step, 0), source)
    return cells


def share_of_mix(faults: set[str]) -> float:
    share = sum(share for fault, share in shares_of(LLAMA_3).items() if fault in faults)
    if "update" not in faults:
        share *= 1 - UPDATE_SHARE
    return share


def summary(column: Column, reference: dict[int, str]) -> Event:
    """Return a column for the output. It has shares only if it has met the whole mix, and has the right weights."""
    cells = column.cells
    result: Event = {"faults": {fault: cell._asdict() for fault, cell in cells.items()}, "shares": {}}
    result["same_bits"] = column.digests == reference
    if result["same_bits"] and cells.keys() >= set(USUAL_FAULTS):
        kept = {fault for fault, cell in cells.items() if cell.source is not Source.EARLIER}
        result["shares"]["keeps work"] = share_of_mix(kept)
        result["shares"]["at most one step"] = share_of_mix({fault for fault in kept if cells[fault].lost_steps <= 1})
    return result


def print_results(results: dict[str, Event], faults: list[str]) -> None:
    rows: dict[str, dict[str, str]] = {label: {} for label in (*faults, "same bits")}
    for name, result in results.items():
        for fault, cell in result["faults"].items():
            rows[fault][name] = f"{cell['lost_steps']}, {cell['source']}"
        rows["same bits"][name] = "yes" if result["same_bits"] else "NO"
        for label, share in result["shares"].items():
            rows.setdefault(f"Llama 3: {label}", {})[name] = f"{share:.0%}"
    table = [["finished steps lost", *results]]
    for label, texts in rows.items():
        table.append([label, *(texts.get(name, "no result") for name in results)])
    harness.print_table(table)


def parse_options() -> argparse.Namespace:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--layouts", nargs="+", default=list(RANKS_PER_NODE), choices=RANKS_PER_NODE)
    parser.add_argument("--settings", nargs="+", default=["readme", "large"], choices=SETTINGS)
    parser.add_argument("--faults", nargs="+", default=USUAL_FAULTS, choices=USUAL_FAULTS + FURTHER_FAULTS)
    parser.add_argument("--ranks-per-node", type=int, choices=(1, 2), help="default: 2 for hsdp, and otherwise 1")
    parser.add_argument("--period", type=int, default=24, help="the steps from one fault to the next")
    parser.add_argument("--step-seconds", type=float, default=0.5, help="how long each step sleeps")
    parser.add_argument("--timeout", type=float, default=20, help="the seconds until a hang or a lost node is noticed")
    parser.add_argument("--jobs", type=int, default=3, help="the jobs that run side by side")
    parser.add_argument("--keep", type=lambda path: Path(path).resolve(), help="a directory for the jobs' logs")
    quick = {"layouts": ["fsdp2"], "settings": ["readme"], "faults": ["xid79", "sigkill"], "period": 8}
    options = harness.parse_options(parser, **quick)
    if "STUBCUDA_DIR" not in os.environ:
        parser.error("the faults need stub GPUs: start this script with tests/stubcuda/run build/cuda/bin/python")
    return options


def main() -> int:
    options = parse_options()
    harness.isolate_network()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # leaving the pool ends its workers, and they their jobs
    with multiprocessing.Pool(options.jobs, maxtasksperchild=1) as pool:
        references = {}
        columns = {}
        for layout in options.layouts:
            for settings in options.settings:
                columns[layout, settings] = pool.apply_async(run_column, (layout, settings, options))
            references[layout] = pool.apply_async(run_reference, (layout, options))
        results = {
            f"{layout} {settings}": summary(column.get(), references[layout].get())
            for (layout, settings), column in columns.items()
        }
        pool.close()
        pool.join()
    if options.json:
        harness.report("fault_mix", [], as_json=True, columns=results)
    else:
        print_results(results, options.faults)
    return int(not all(result["same_bits"] for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())

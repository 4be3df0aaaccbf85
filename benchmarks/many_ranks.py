"""Measures restores and commands on the checkpoints of many ranks, and prints each figure beside its aim.

    python benchmarks/many_ranks.py
    python benchmarks/many_ranks.py --parts copy export

One process writes the shards of all ranks (`peers/synthetic_checkpoints.py`). The commit, the restores and the commands
are real. All times are CPU seconds. benchmarks/README.md has the method of each row.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from harness import PEERS, PERDURE, BenchmarkFailed, Job, argument_parser, machine, parse_options, print_table, progress
from torch.distributed.tensor import DTensor, Shard, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore

sys.path.append(str(PEERS))

import synthetic_checkpoints as synthetic

from perdure.checkpoint_io import load
from perdure.checkpoint_io.format.shards import read_manifest
from perdure.checkpoint_io.restore.restore import ShardLocations, read
from perdure.protocol.checkpoints import Resume

SMALL_WORLD = 64
"""The world to compare with. Each world then shrinks by one rank in this many."""
EXPORT_RANKS = 50
LIMIT_S = 600.0


class Figure(NamedTuple):
    """One row. The aim is met if `value` does not exceed it."""

    work: str
    value: float
    aim: float
    unit: str
    details: str


class Usage(NamedTuple):
    cpu_s: float
    memory_bytes: int
    read_bytes: int


def usage_of(*command: object) -> Usage:
    measured = [sys.executable, str(PEERS / "usage.py"), *map(str, command)]
    done = subprocess.run(measured, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    if done.returncode:
        raise BenchmarkFailed(f"{measured} has failed\n{done.stderr}")
    return Usage(**json.loads(done.stdout))


def command_usage(action: str, checkpoint: Path, *arguments: object) -> Usage:
    return usage_of(*PERDURE, "checkpoints", action, "--save", checkpoint.parent, *arguments)


def cpu_s_of(work: Callable[[], object], runs: int) -> float:
    """Return the least CPU time of `work`, after a run that warms up the caches."""
    work()
    times: list[float] = []
    for _ in range(runs):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return min(times)


def extrapolated(measured: dict[int, float], size: int) -> float:
    """Extend the line through two measurements to `size`. A line that falls is noise, and counts as level."""
    (small, at_small), (large, at_large) = sorted(measured.items())
    slope = max(0.0, (at_large - at_small) / (large - small))
    return at_large + slope * (size - large)


# ---- restores in another world --------------------------------------------------------------------------------


def experts(folder: Path, options: argparse.Namespace) -> Iterator[Figure]:
    def restore_s(layers: int) -> tuple[int, float]:
        checkpoint = synthetic.stacked_experts(folder / str(layers), layers, world_size=8)
        manifest = read_manifest(checkpoint)
        resume = Resume(manifest.save, manifest.world_size, bytes.fromhex(manifest.digest), durable=True)
        where = ShardLocations(rank=1, world_size=4, named=checkpoint)
        expected = synthetic.expert_pieces(layers, where.rank, where.world_size)
        pieces = {name: torch.full_like(piece, -1.0) for name, piece in expected.items()}
        seconds = cpu_s_of(lambda: read(pieces, (), resume, where, trust=False), options.runs)
        if not all(map(torch.equal, pieces.values(), expected.values())):
            raise BenchmarkFailed("the experts were not restored")
        return len(pieces), seconds

    few, few_s = restore_s(options.layers // 8)
    many, many_s = restore_s(options.layers)
    details = f"{many_s:.2f} s for {many} pieces, {few_s:.2f} s for {few}"
    yield Figure("resharding of experts, per piece", (many_s / many) / (few_s / few), 1.5, "x", details)


def model_shapes(tensors: int, world_size: int) -> synthetic.Shapes:
    """As in a real model, some tensors divide unevenly, and some have fewer rows than there are ranks."""
    rows = (2 * world_size, world_size // 2, 7 * world_size // 2 + 1)
    return {f"weight{number}": (rows[number % len(rows)], 4) for number in range(tensors)}


def shrunk_restore_s(checkpoint: Path, shapes: synthetic.Shapes, saved_by: int, runs: int) -> float:
    """Return the time of the slower of two ranks. Rank 0 also looks for the entries of the ranks that are gone."""
    world_size = saved_by - saved_by // SMALL_WORLD
    return max(_restore_s(checkpoint, shapes, rank, world_size, runs) for rank in (0, world_size // 3))


def _restore_s(checkpoint: Path, shapes: synthetic.Shapes, rank: int, world_size: int, runs: int) -> float:
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=world_size)
    try:
        mesh = init_device_mesh("cpu", (world_size,))
        expected: dict[str, torch.Tensor] = {}
        model: dict[str, DTensor] = {}
        for name, shape in shapes.items():
            expected[name] = torch.from_numpy(synthetic.elements(synthetic.rows_of(shape, rank, world_size), shape[1]))
            local = torch.full_like(expected[name], -1.0)
            model[name] = DTensor.from_local(local, mesh, [Shard(0)], shape=torch.Size(shape), stride=(shape[1], 1))
        with warnings.catch_warnings(action="ignore"):  # `position` differed between the ranks
            seconds = cpu_s_of(lambda: load(checkpoint, {"model": model, "position": -1}), runs)
        if not all(torch.equal(model[name].to_local(), expected[name]) for name in shapes):
            raise BenchmarkFailed("the DTensors were not restored")
        return seconds
    finally:
        dist.destroy_process_group()


def large_checkpoint(folder: Path, options: argparse.Namespace) -> Iterator[Figure]:
    """Restore, verify and list the checkpoints of many ranks with few tensors, and extrapolate to many tensors."""

    def small_world_s(tensors: int) -> float:
        shapes = model_shapes(tensors, SMALL_WORLD)
        checkpoint = synthetic.fully_sharded(folder / f"small-{tensors}", shapes, SMALL_WORLD)
        return shrunk_restore_s(checkpoint, shapes, SMALL_WORLD, options.runs)

    def basis(measured: dict[int, float], unit: str) -> str:
        return ", ".join(f"{value:.3f} {unit} with {tensors} tensors" for tensors, value in measured.items())

    added_s: dict[int, float] = {}
    verify_gb: dict[int, float] = {}
    list_s: dict[int, float] = {}
    for tensors in (options.sample // 4, options.sample):
        shapes = model_shapes(tensors, options.ranks)
        checkpoint = synthetic.fully_sharded(folder / str(tensors), shapes, options.ranks)
        added_s[tensors] = shrunk_restore_s(checkpoint, shapes, options.ranks, options.runs) - small_world_s(tensors)
        verify_gb[tensors] = command_usage("verify", checkpoint).memory_bytes / 1e9
        list_s[tensors] = min(command_usage("list", checkpoint).cpu_s for _ in range(options.runs))
    small_s = small_world_s(options.tensors)
    large_s = small_s + max(added_s.values())
    size = f"{options.ranks} ranks"
    details = f"{small_s:.2f} s from {SMALL_WORLD} ranks; the large world adds {basis(added_s, 's')}"
    yield Figure(f"~ resharding of DTensors, {size}", large_s / small_s, 1.5, "x", details)
    memory_gb = extrapolated(verify_gb, options.tensors)
    yield Figure(f"~ memory of verify, {size}", memory_gb, 0.5, "GB", basis(verify_gb, "GB"))
    yield Figure(f"time of list, {size}", max(list_s.values()), 1.0, "s", basis(list_s, "s"))


# ---- commands that move the bytes -----------------------------------------------------------------------------


def model_of(folder: Path, megabytes: int, world_size: int) -> Path:
    """Commit a model of 64 tensors. With 0 MB it is tiny, and shows what a command's start costs."""
    tensors = 64
    width = 1024 if megabytes else 1
    rows = max(world_size, megabytes * 10**6 // (tensors * width * torch.float32.itemsize))
    shapes = {f"weight{number}": (rows, width) for number in range(tensors)}
    return synthetic.fully_sharded(folder / f"{megabytes}MB", shapes, world_size)


def export(folder: Path, options: argparse.Namespace) -> Iterator[Figure]:
    megabytes = options.megabytes // 4
    file_size = f"--max-shard-size={megabytes // 4}MB"
    tiny = model_of(folder, 0, world_size=1)
    checkpoint = model_of(folder, megabytes, EXPORT_RANKS)
    start = command_usage("export", tiny, folder / "tiny")
    whole = command_usage("export", checkpoint, file_size, folder / "model")
    nbytes = read_manifest(checkpoint).nbytes
    details = f"{nbytes / 1e6:.0f} MB from {EXPORT_RANKS} ranks, with {file_size}"
    yield Figure("bytes that export reads", (whole.read_bytes - start.read_bytes) / nbytes, 2.0, "x", details)


def copy(folder: Path, options: argparse.Namespace) -> Iterator[Figure]:
    tiny = model_of(folder, 0, world_size=1)
    checkpoint = model_of(folder, options.megabytes, world_size=8)
    to = folder / "copy"
    step = f"--step={synthetic.SAVE.step}"
    sides = {
        "start": lambda: command_usage("copy", tiny, step, to),
        "perdure": lambda: command_usage("copy", checkpoint, step, to),
        "cp": lambda: usage_of("sh", "-c", 'cp -r --reflink=never "$0" "$1" && sync "$1"/*', checkpoint, to),
    }
    times: dict[str, list[float]] = {name: [] for name in sides}
    for _ in range(options.runs):
        # Both follow the same pause, because pages that have just been freed are cheaper in a virtual machine.
        for name in ("start", "perdure", "start", "cp"):
            times[name].append(sides[name]().cpu_s)
            shutil.rmtree(to)
    start_s, whole_s, cp_s = map(statistics.median, times.values())
    details = f"{options.megabytes} MB: {whole_s:.2f} s, of which the start takes {start_s:.2f} s; cp: {cp_s:.2f} s"
    yield Figure("copy without its start, against cp", (whole_s - start_s) / cp_s, 2.0, "x", details)


# ---- a long list in the state ---------------------------------------------------------------------------------


def history_costs(kind: str, length: int) -> tuple[float, int]:
    """Return the training thread's time for six steps with two saves, and the size of a checkpoint."""
    with Job() as job:
        settings = [f"--run-dir={job.folder}/run", f"--save={job.folder}/save", "--save-interval=3", "--on-busy=wait"]
        script = [str(PEERS / "history_worker.py"), str(job.folder), kind, str(length)]
        job.essential.append(job.start([*PERDURE, "run", *settings, "--max-restarts=0", "--preload=off", *script]))
        job.wait_for("end of the job", lambda: job.essential[0].poll() == 0, LIMIT_S)
        nbytes = sum(path.stat().st_size for path in job.folder.glob("save/iter_0000006/*"))
        return job.events("end")[0]["cpu_s"], nbytes


def history(folder: Path, options: argparse.Namespace) -> Iterator[Figure]:
    dicts_s, dicts_bytes = history_costs("dicts", options.records)
    tuples_s, tuples_bytes = history_costs("tuples", options.records)
    work = f"{options.records} dicts against tuples"
    yield Figure(f"{work}, time", dicts_s / tuples_s, 1.5, "x", f"{dicts_s:.2f} s against {tuples_s:.2f} s")
    details = f"{dicts_bytes / 1e6:.2f} MB against {tuples_bytes / 1e6:.2f} MB"
    yield Figure(f"{work}, size", dicts_bytes / tuples_bytes, 1.5, "x", details)


PARTS = {"experts": experts, "large": large_checkpoint, "export": export, "copy": copy, "history": history}


def main() -> None:
    parser = argument_parser(__doc__.partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--ranks", type=int, default=8192, help="of the large checkpoints; a multiple of 64")
    parser.add_argument("--tensors", type=int, default=2169, help="of each rank, to which figures are extrapolated")
    parser.add_argument("--sample", type=int, default=96, help="tensors that each rank of a large checkpoint has")
    parser.add_argument("--layers", type=int, default=48, help="with 48 experts on the restoring rank; at least 8")
    parser.add_argument("--megabytes", type=int, default=1000, help="to copy; a quarter is exported")
    parser.add_argument("--records", type=int, default=20_000, help="in the list of dicts or tuples")
    parser.add_argument("--runs", type=int, default=3, help="of each timed restore or command")
    options = parse_options(parser, ranks=192, tensors=48, sample=12, layers=8, megabytes=64, records=1000, runs=1)
    figures: list[Figure] = []
    for part in options.parts:
        progress(part)
        with tempfile.TemporaryDirectory(prefix="perdure-benchmark-") as folder:
            figures += PARTS[part](Path(folder), options)
    if options.json:
        rows = [figure._asdict() for figure in figures]
        print(json.dumps({"benchmark": "many_ranks", "machine": machine(), "rows": rows}))
        return
    table = [("work", "measured", "aim", "", "details")]
    for work, value, aim, unit, details in figures:
        table.append((work, f"{value:.2f} {unit}", f"{aim:g} {unit}", "met" if value <= aim else "MISSED", details))
    print_table(table)
    print(f"~ extrapolated to {options.tensors} tensors on each rank")


if __name__ == "__main__":
    main()

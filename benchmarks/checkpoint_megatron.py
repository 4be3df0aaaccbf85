"""Measures what checkpoints cost one rank of Megatron Bridge, under perdure and with NVRx's and Bridge's own code.

    python benchmarks/checkpoint_megatron.py --models experts    # 48 layers of 16 gated experts, as in Qwen3-30B-A3B
    python benchmarks/checkpoint_megatron.py --models dense      # 126 layers, as in Llama 405B

Each model trains in one process without perdure and in one with it, on a stub GPU and in the environment build/cuda.
The tensors are tiny except for the embedding, so the figures are the cost of handling a real rank's many tensors.
README.md describes the method and its limits.
"""

import json
import os
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from harness import (
    Job,
    argument_parser,
    digits,
    free_port,
    isolate_network,
    machine,
    parse_options,
    print_table,
    progress,
)

HERE = Path(__file__).resolve().parent
PYTHON = HERE.parent / "build" / "cuda" / "bin" / "python"
ON_STUB = HERE.parent / "tests" / "stubcuda" / "run"
STUB = Path(os.environ.get("STUBCUDA_BUILD") or HERE.parent / "build" / "stubcuda")
LIMIT_S = 1800.0
MODELS = {"experts": {"layers": 48, "experts": 16}, "dense": {"layers": 126, "experts": 0}}
CLOCKS = {"cpu_s": "CPU", "wall_s": "wall"}


class Comparison(NamedTuple):
    """ours, peer: kinds of the rank's events. aim: the highest ratio of their times that counts as a success."""

    work: str
    ours: str
    peer: str
    aim: float


COMPARISONS = (
    Comparison("standby checkpoint, perdure's writer", "standby", "nvrx", 0.2),
    Comparison("standby checkpoint, perdure's writer", "standby", "copy", 2),
    Comparison("standby checkpoint, Megatron's writer", "megatron", "nvrx", 0.5),
    Comparison("the same with extra state", "extra_state", "nvrx", 0.5),
    Comparison("durable checkpoint", "durable", "async_save", 0.1),
    Comparison("restore", "restore", "load", 0.5),
)
PEERS = {
    "nvrx": "NVRx's local checkpoint",
    "copy": "plain copy",
    "async_save": "Bridge's async_save",
    "load": "Bridge's load",
}


def run_side(job: Job, side: str, options: dict[str, Any], launcher: Sequence[str] = (), **environment: str) -> None:
    """Run the rank until it has reported all its times, and end its processes."""
    given = options | {"side": side, "directory": str(job.folder)}
    command = [str(ON_STUB), str(PYTHON), *launcher, str(HERE / "frameworks" / "save_megatron.py"), json.dumps(given)]
    gpus = job.folder / f"gpus-{side}"
    gpus.mkdir()
    environment |= {"STUBCUDA_DIR": str(gpus), "STUBCUDA_GPUS": "1", "STUBCUDA_MEMORY_MB": "81920"}
    job.essential[:] = [job.start(command, commands=False, CUDA_VISIBLE_DEVICES="0", **environment)]
    job.wait_for(f"end of the training under {side}", lambda: bool(job.events("end", side=side)), LIMIT_S)
    job.kill_all()


def measure(options: dict[str, Any]) -> dict[str, Any]:
    """Run both sides for one model, and return the size of its state and a row for each comparison."""
    with Job() as job:
        alone = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
        run_side(job, "bridge", options, MASTER_PORT=str(free_port()), **alone)
        launcher = ["-m", "perdure", "run", "--nproc=1", f"--run-dir={job.folder}/run", "--no-plain"]
        launcher += ["--standby-interval=1", "--max-restarts=1", "--preload=off"]
        run_side(job, "perdure", options, launcher)
        (state,) = job.events("state")
        size = {name: state[name] for name in ("tensors", "large_tensors", "mb")}
        return size | {"rows": [row_of(job, comparison) for comparison in COMPARISONS]}


def row_of(job: Job, comparison: Comparison) -> dict[str, Any]:
    row: dict[str, Any] = comparison._asdict()
    for clock in CLOCKS:
        ours, peer = ([event[clock] for event in job.events(kind)] for kind in (comparison.ours, comparison.peer))
        ours_s, peer_s = statistics.median(ours), statistics.median(peer)
        row[clock] = {"ours": digits(ours_s), "peer": digits(peer_s), "ratio": digits(ours_s / peer_s)}
    return row


def print_result(result: dict[str, Any]) -> None:
    print("{model}: {tensors:,} tensors with {mb} MB, of which {large_tensors} have 1 MiB or more".format(**result))
    header = ["work", "compared with"]
    for clock in CLOCKS.values():
        header += [f"{clock}, ms", "peer's", "ratio"]
    table = [[*header, "aim"]]
    for row in result["rows"]:
        cells = [row["work"], PEERS[row["peer"]]]
        for times in (row[clock] for clock in CLOCKS):
            cells += [f"{1000 * times['ours']:,.0f}", f"{1000 * times['peer']:,.0f}", f"{times['ratio']:.2f}"]
        table.append([*cells, f"{row['aim']:g}"])
    print_table(table)


def main() -> None:
    parser = argument_parser("The stalls of checkpoints in Megatron Bridge, and the time of a restore.")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS), help="the ranks to measure")
    parser.add_argument("--layers", type=int, help="another number of layers for each model")
    parser.add_argument("--saves", type=int, default=3, help="measured checkpoints of each kind")
    parser.add_argument("--all-large", action="store_true", help="perdure treats every tensor like one of 1 MiB")
    args = parse_options(parser, models=["experts"], layers=1, saves=1)
    if not (PYTHON.exists() and STUB.exists()):
        sys.exit("Bridge needs build/cuda and the stub GPUs: see tests/stubcuda/README.md")
    isolate_network()
    results: list[dict[str, Any]] = []
    for name in args.models:
        progress(f"measuring {name}")
        options = MODELS[name] | {"saves": args.saves, "all_large": args.all_large}
        if args.layers:
            options["layers"] = args.layers
        results.append({"model": name, **measure(options)})
        if not args.json:
            print_result(results[-1])
    if args.json:
        print(json.dumps({"benchmark": "checkpoint_megatron", "machine": machine(), "models": results}))


if __name__ == "__main__":
    main()

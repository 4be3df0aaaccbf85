"""Measure what it costs to prove that plain tensors are replicas: stall, time to commit, memory and bytes on disk.

Every rank holds the whole state, as with DDP. With `--differ` the ranks' tensors have the same names and different
values, as with tensor parallelism. The baseline is one plain copy of a rank's state into memory that was touched
before, made by all ranks at the same time.
"""

import multiprocessing
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from harness import Row, argument_parser, parse_options, report

MIB = 1 << 20
RUN_S = 1800.0


def staging_bytes() -> int:
    sizes = {}
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if "perdure-image" in os.readlink(path):
                sizes[path.stat().st_ino] = path.stat().st_size
    return sum(sizes.values())


def run_rank(rank: int, ranks: int, size_mb: int, saves: int, differ: bool, root: str) -> dict[str, list[float]]:
    import torch
    import torch.distributed as dist

    from perdure import checkpoint_io

    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{root}/store", rank=rank, world_size=ranks)
    torch.manual_seed(rank if differ else 0)
    state = {f"layer{number}": torch.randn(MIB // 4) for number in range(size_mb)}
    copies = [tensor.clone() for tensor in state.values()]
    found: dict[str, list[float]] = {"copy": [], "stall": [], "commit": [], "disk": []}
    for number in range(saves + 1):
        dist.barrier()
        began = time.perf_counter()
        for copy, tensor in zip(copies, state.values(), strict=True):
            copy.copy_(tensor)
        found["copy"].append((time.perf_counter() - began) * 1e3)
        folder = Path(root, f"step{number}")
        dist.barrier()
        began = time.perf_counter()
        future = checkpoint_io.async_save(state, checkpoint_id=folder)
        found["stall"].append((time.perf_counter() - began) * 1e3)
        future.result(RUN_S)
        found["commit"].append((time.perf_counter() - began) * 1e3)
        found["disk"].append(sum(path.stat().st_size for path in folder.iterdir()) / MIB)
        dist.barrier()
        if rank == 0:
            shutil.rmtree(folder)
    memory = staging_bytes() / MIB
    dist.destroy_process_group()
    return {"memory": [memory]} | {name: figures[1:] for name, figures in found.items()}  # the first save allocates


def main() -> None:
    parser = argument_parser(__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--size-mb", type=int, default=256, help="size of each rank's state")
    parser.add_argument("--saves", type=int, default=20)
    parser.add_argument("--differ", action="store_true", help="give every rank different values")
    options = parse_options(parser, size_mb=4, saves=2)
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    with tempfile.TemporaryDirectory() as root, multiprocessing.get_context("spawn").Pool(options.ranks) as pool:
        shared = options.ranks, options.size_mb, options.saves, options.differ, root
        found = pool.starmap_async(run_rank, [(rank, *shared) for rank in range(options.ranks)], 1).get(RUN_S)[0]
    case, size = f"ranks={options.ranks} {'different' if options.differ else 'replicated'}", [float(options.size_mb)]
    rows = [
        Row(case, "stall", "ms", found["stall"], found["copy"], "a plain copy"),
        Row(case, "until committed", "ms", found["commit"], [], ""),
        Row(case, "staging memory of a rank", "MiB", found["memory"], size, "its state"),
        Row(case, "checkpoint size", "MiB", found["disk"], size, "one rank's state"),
    ]
    report("checkpoint_replicas", rows, options.json)


if __name__ == "__main__":
    main()

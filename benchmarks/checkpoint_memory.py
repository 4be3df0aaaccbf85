"""Measure a node's staging memory and the first stall, in a DDP job whose AdamW creates its state lazily."""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from checkpoint_replicas import MIB, RUN_S, staging_bytes
from harness import ENVIRONMENT, Row, argument_parser, isolate_network, parse_options, report

INTERVAL = 10
LAYER_MB = 3
"""A layer's weights and their two moments."""


def train(round: Any, layers: int, saves: int) -> None:
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(layers)))
    for weight in model.parameters():
        torch.nn.init.eye_(weight)  # random weights would give denormal gradients, which are slow
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    state, stalls = {"model": model, "optimizer": optimizer}, list[float]()
    round.checkpointer.restore(state)
    for step in range(1, saves * INTERVAL + 1):
        optimizer.zero_grad()
        model(torch.randn(2, 512)).square().mean().backward()
        optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            dist.barrier()
            began = time.perf_counter()
            saving = round.checkpointer.save(step, state)
            stalls.append((time.perf_counter() - began) * 1e3)
            saving.wait(RUN_S)
    Path(f"rank{round.rank}.json").write_text(json.dumps({"stalls": stalls, "staged": staging_bytes()}))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--size-mb", type=int, default=384, help="size of the state that each rank holds")
    parser.add_argument("--saves", type=int, default=6)
    parser.add_argument("--as-rank", action="store_true", help="run as a rank of the job that this benchmark starts")
    options = parse_options(parser, size_mb=24, saves=2)
    layers = max(options.size_mb // LAYER_MB, 1)
    if options.as_rank:
        import perdure

        perdure.resilient(lambda round: train(round, layers, options.saves))()
        return
    isolate_network()
    with tempfile.TemporaryDirectory() as root:
        flags = [f"--nproc={options.ranks}", f"--save={root}/saves", f"--save-interval={INTERVAL}", "--most-recent-k=2"]
        rank = [sys.executable, os.path.abspath(__file__), *sys.argv[1:], "--as-rank"]
        command = [sys.executable, "-m", "perdure", "run", *flags, "--no-plain", "--run-dir=run", "--", *rank]
        subprocess.run(command, cwd=root, env=os.environ | ENVIRONMENT, stdout=sys.stderr, check=True, timeout=RUN_S)
        found = [json.loads(path.read_text()) for path in Path(root).glob("rank*.json")]
    stalls = [max(each) for each in zip(*(rank["stalls"] for rank in found), strict=True)]
    ratio = sum(rank["staged"] for rank in found) / (layers * LAYER_MB * MIB)
    case = f"ranks={options.ranks} {layers * LAYER_MB} MiB"
    rows = [
        Row(case, "staging memory of the node", "states", [ratio], [], ""),
        Row(case, "stall of the first save", "ms", stalls[:1], stalls[1:], "later saves"),
    ]
    report("checkpoint_memory", rows, options.json)


if __name__ == "__main__":
    main()

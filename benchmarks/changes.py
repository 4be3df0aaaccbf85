"""Measure the CPU time of finding what training has changed beyond the state dicts.

The set-up's walk runs once per round, the quick record in every step, and the thorough one for each checkpoint. Each
case is compared with a model of 2 modules and a dataset of 1,000 items.
"""

import sys
from collections.abc import Callable
from time import process_time

import torch
from harness import Row, argument_parser, parse_options, report
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import perdure
from perdure.worker_runtime.training.state.changes import THOROUGH_SNAPSHOTS, Changes


def milliseconds(action: Callable[[], object]) -> float:
    began = process_time()
    action()
    return 1000 * (process_time() - began)


def measure(modules: int, items: int, runs: int) -> dict[str, list[float]]:
    model = nn.Sequential(*(nn.Linear(1, 1) for _ in range(modules)))
    dataset = TensorDataset(torch.zeros(items, dtype=torch.uint8))
    optimizer = torch.optim.AdamW(model.parameters())
    entries = {"model": model, "optimizer": optimizer, "loader": perdure.ResumableLoader(DataLoader(dataset))}
    changes = Changes(entries, at_boundary=True)

    def record_step() -> None:
        changes.state_dict_beside({}, is_quick=True)

    for _ in range(THOROUGH_SNAPSHOTS):
        record_step()
    return {
        "each step": [milliseconds(record_step) for _ in range(10 * runs)],
        "each checkpoint": [milliseconds(changes.state_dict) for _ in range(runs)],
        "each round": [milliseconds(lambda: Changes(entries)) for _ in range(runs)],
    }


def main() -> int:
    parser = argument_parser("Measure the CPU time of finding what training has changed beyond the state dicts.")
    parser.add_argument("--runs", type=int, default=9, help="repetitions of each measurement")
    options = parse_options(parser, runs=1)
    small = measure(2, 1000, options.runs)
    cases = {"1,000 modules": measure(1000, 1000, options.runs), "100 million items": measure(2, 10**8, options.runs)}
    rows = [
        Row(case, f"CPU time in {when}", "ms", times, small[when], "a small state")
        for case, found in cases.items()
        for when, times in found.items()
    ]
    report("changes", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())

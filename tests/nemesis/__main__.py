"""Runs random faults on real jobs, as root.

python -m tests.nemesis seed 17 --actions 40     # one seed
python -m tests.nemesis campaign --jobs 3        # new seeds, until 1,000 actions in a row have had no violation
python -m tests.nemesis judge FOLDER             # applies the oracle again to a run that was kept
"""

import argparse
import secrets
import shutil
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import chain
from pathlib import Path

from . import figures, oracle
from .history import History
from .sandbox import missing_requirement, run_seed, runnable_seeds
from .schedule import BRIDGE_SEEDS, MOVE_SEEDS, PARALLEL_SEEDS, STANDBY_SEEDS, Setup, draw_setup


def judge(history: History, folder: Path) -> bool:
    """Print the outcome of a run, and return whether it had no violation."""
    if report := oracle.report(history):
        print(f"{report}\nThe logs are in {folder}", flush=True)
        return False
    size = f"{history.action_count} actions, {len(history.rounds())} rounds, {history.cpu_s:.0f} s of CPU time"
    print(f"seed {history.seed}: no violation in {size}; {figures.describe([history])}", flush=True)
    for resume, repeats_loss in figures.standby_resumes(history):
        if repeats_loss and resume.result != "verified":
            print(f"    although it repeats a loss, {resume.text}", flush=True)
    return True


def judge_again(options) -> bool:
    return judge(History.load(options.folder / "history.json"), options.folder)


def run_one(options) -> bool:
    if reason := missing_requirement(draw_setup(options.seed)):
        sys.exit(reason)
    folder = Path(tempfile.mkdtemp(prefix="nemesis-", dir=options.out), str(options.seed))
    is_clean = judge(run_seed(options.seed, options.actions, folder), folder)
    if is_clean:
        print(f"The logs are in {folder}")
    return is_clean


def run_campaign(options) -> bool:
    """Run consecutive seeds, and count them as they end. Only the logs of seeds with a violation are kept."""
    out = Path(tempfile.mkdtemp(prefix="nemesis-", dir=options.out))
    seeds = chain.from_iterable(zip(*map(runnable_seeds, options.first), strict=True))
    in_a_row: list[History] = []
    failures = 0
    running = set()
    with ThreadPoolExecutor(options.jobs) as threads:
        while True:
            while failures < options.max_failures and len(running) < options.jobs:
                if _count_actions(in_a_row) + len(running) * options.actions >= options.goal:
                    break
                seed = next(seeds)
                running.add(threads.submit(run_seed, seed, options.actions, out / str(seed)))
            if not running:
                break
            finished = next(as_completed(running))
            running.remove(finished)
            history = finished.result()
            folder = out / str(history.seed)
            if judge(history, folder):
                in_a_row.append(history)
                shutil.rmtree(folder)
            else:
                in_a_row.clear()
                failures += 1
            print(f"{_count_actions(in_a_row)} actions in a row without a violation", flush=True)
    _print_totals(in_a_row)
    return not failures


def _count_actions(histories: list[History]) -> int:
    return sum(history.action_count for history in histories)


def _print_totals(histories: list[History]) -> None:
    kinds = Counter(kind for history in histories for kind in _kinds_of(history))
    print(", ".join(f"{number} {kind}" for kind, number in kinds.most_common()))
    with_defaults = sum(history.setup.has_defaults for history in histories)
    sharded = sum(history.setup.model == "fsdp" for history in histories)
    print(f"{len(histories)} jobs, {with_defaults} with all defaults, {sharded} sharded; {figures.describe(histories)}")


def _kinds_of(history: History) -> list[str]:
    """Return the kind of each counted action. One with several parts has the kind of the first."""
    kinds = {action.number: action.kind.value for action in reversed(history.actions) if action.number}
    return list(kinds.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)
    one = commands.add_parser("seed")
    one.set_defaults(run=run_one)
    one.add_argument("seed", type=int)
    campaign = commands.add_parser("campaign")
    campaign.set_defaults(run=run_campaign)
    campaign.add_argument("--goal", type=int, default=1000, help="the actions in a row that end the campaign")
    campaign.add_argument(
        "--first",
        type=int,
        nargs="+",
        default=[
            secrets.randbelow(10**9),
            *map(secrets.choice, (STANDBY_SEEDS, MOVE_SEEDS, BRIDGE_SEEDS, PARALLEL_SEEDS)),
        ],
        help="the first seeds of series that take turns; default: a random one of each kind",
    )
    campaign.add_argument("--jobs", type=int, default=1, help="the seeds that run side by side")
    campaign.add_argument("--max-failures", type=int, default=1, help="start no seed after this many have failed")
    for command in (one, campaign):
        command.add_argument("--actions", type=int, default=100, help="the actions of each seed")
        command.add_argument("--out", type=Path, help="the directory for the logs; default: the temporary one")
    again = commands.add_parser("judge")
    again.set_defaults(run=judge_again)
    again.add_argument("folder", type=Path)
    options = parser.parse_args()
    if getattr(options, "out", None):
        options.out.mkdir(parents=True, exist_ok=True)
    if options.run is run_campaign and (reason := missing_requirement(Setup())):
        sys.exit(reason)
    return int(not options.run(options))


sys.exit(main())

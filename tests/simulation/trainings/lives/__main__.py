"""Runs lives, and prints their violations and what each kind of incident costs. With one seed, prints its trace.

python -m tests.simulation.trainings.lives 0 300    # 300 lives, from seed 0 on
python -m tests.simulation.trainings.lives 17
python -m tests.simulation.trainings.lives "dead port" 17    # a short life with only this kind of incident
"""

import sys
import time
from collections import defaultdict
from statistics import median

from .catalogue import BUGS, INCIDENTS
from .life import Life


def print_trace(life: Life) -> None:
    try:
        life.run()
    finally:
        print(*life.trace, sep="\n", flush=True)


def print_costs(minutes: dict[str, list[float]]) -> None:
    print("| Incident | Cases | Median minutes | Most minutes |\n|---|---|---|---|")
    for kind in (*INCIDENTS, *BUGS):
        if costs := minutes[kind]:
            print(f"| {kind} | {len(costs)} | {median(costs):.0f} | {max(costs):.0f} |")


def run_lives(seeds: range) -> int:
    """Return the number of lives with a violation. The table has the incidents that have struck in the others."""
    minutes = defaultdict(list)
    violations = 0
    bugs = 0
    completed = 0
    for seed in seeds:
        life = Life.of_seed(seed)
        bugs += life.bug is not None
        try:
            life.run()
        except Exception as error:
            violations += 1
            print(f"seed {seed}: {error!r:.400}", flush=True)
            continue
        completed += life.bug is None
        for incident in filter(None, (*life.incidents, life.bug)):
            if incident.cost_s:
                minutes[incident.kind].append(incident.cost_s / 60)
    print_costs(minutes)
    print(f"{len(seeds)} lives in {time.process_time():.0f} s, {violations} with a violation")
    print(f"{completed} of {len(seeds) - bugs} without a bug have completed")
    print(f"{len(seeds) - violations - completed} of {bugs} with a bug have ended as they should")
    return violations


def main() -> int:
    match sys.argv[1:]:
        case [seed]:
            print_trace(Life.of_seed(int(seed), tracing=True))
        case [first, count] if first.isdecimal():
            return int(run_lives(range(int(first), int(first) + int(count))) > 0)
        case [kind, seed]:
            print_trace(Life.of_kind(kind, int(seed), tracing=True))
        case _:
            sys.exit(__doc__)
    return 0


if __name__ == "__main__":
    sys.exit(main())

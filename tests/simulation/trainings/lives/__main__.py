"""Runs lives, and prints their violations, how they have ended and what each incident costs. Or prints one trace.

python -m tests.simulation.trainings.lives 0 300    # 300 lives, from seed 0 on
python -m tests.simulation.trainings.lives 17
python -m tests.simulation.trainings.lives "dead port" 17    # a short life with only this kind of incident
"""

import sys
import time
from collections import defaultdict
from statistics import median

from perdure.protocol.exit_codes import ExitCode

from ....exemptions import USES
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
    early_ends = []
    violations = 0
    bugs = 0
    completed = 0
    found_bugs = 0
    for seed in seeds:
        life = Life.of_seed(seed)
        bugs += life.bug is not None
        try:
            life.run()
        except Exception as error:
            violations += 1
            print(f"seed {seed}: {error!r:.500}", flush=True)
            continue
        if life.oracle.exemption is not None:
            early_ends.append(f"seed {seed}: {describe_early_end(life)}")
        elif life.attempt.end.code != ExitCode.COMPLETED:
            found_bugs += 1
        elif life.bug is None:
            completed += 1
        for incident in filter(None, (*life.incidents, life.bug)):
            if incident.cost_s:
                minutes[incident.kind].append(incident.cost_s / 60)

    print_costs(minutes)
    print(f"{len(seeds)} lives in {time.process_time():.0f} s, {violations} with a violation")
    sound = len(seeds) - bugs
    print(f"{completed} of {sound} without a bug have completed without a human ({completed / max(sound, 1):.1%})")
    print(f"{found_bugs} of {bugs} with a bug have ended at their bug")
    print(*early_ends, sep="\n")
    print("exemptions:", ", ".join(f"{exemption.name} {count}" for exemption, count in USES.most_common()) or "none")
    return violations


def describe_early_end(life: Life) -> str:
    kind = "without a bug" if life.bug is None else "with a bug"
    code = life.attempt.end.code
    return f"{kind}, exits with {code} after {life.oracle.causes}: no job can know {life.oracle.exemption.value}"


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

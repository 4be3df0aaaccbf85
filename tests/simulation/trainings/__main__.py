"""Prints the trace of one seed, or runs a range of seeds and lists those that fail.

python -m tests.simulation.trainings 17
python -m tests.simulation.trainings 0 1000
python -m tests.simulation.trainings 2000000 2000300    # slow storage
python -m tests.simulation.trainings 3000000 3000300    # also writes that continue across a restart
python -m tests.simulation.trainings 6000000 6000300    # commands, read-only tiers and replaced nodes
python -m tests.simulation.trainings 7000000 7000300    # new processes in every round
python -m tests.simulation.trainings 8000000 8000300    # sharded state, failed GPUs and standby checkpoints
python -m tests.simulation.trainings 16000000 16000300  # like the seeds 10,000,000 below, and writers die
"""

import sys
import time

from ...exemptions import USES
from .scenario import Scenario


def main() -> int:
    numbers = [int(text) for text in sys.argv[1:]]
    if len(numbers) == 1:
        scenario = Scenario(numbers[0], tracing=True)
        try:
            scenario.run()
        finally:
            print(*(attempt.script() for attempt in scenario.attempts), sep="\n", flush=True)
        return 0
    seeds, failed = range(*numbers), 0
    for seed in seeds:
        try:
            Scenario(seed).run()
        except Exception as error:
            failed += 1
            print(f"seed {seed}: {error!r:.300}", flush=True)
    print("excused:", {exemption.name: count for exemption, count in USES.most_common()})
    print(f"{len(seeds)} seeds, {time.process_time():.1f} s, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())

"""Runs one seed inside its sandbox. The arguments are the seed, the number of actions, and a folder for its logs."""

import os
import sys
import traceback
from pathlib import Path

from perdure.worker_runtime.agent.processes.tree import list_processes

from . import waiting
from .bridge.cluster import BridgeCluster
from .bridge.parallel_cluster import ParallelCluster
from .bridge.parallel_schedule import draw_parallel_trainings
from .bridge.schedule import draw_trainings
from .bridge.trial import BridgeTrial
from .cluster import Cluster
from .history import History
from .schedule import draw_episodes, draw_setup
from .trial import Trial


def main() -> None:
    os.setsid()  # Linux shares the CPU between sessions, and the run's storage servers must not starve beside others
    seed = int(sys.argv[1])
    actions = int(sys.argv[2])
    folder = Path(sys.argv[3])
    history = History(seed=seed, setup=draw_setup(seed))
    if history.setup.has_defaults:
        waiting.DEADLINE_S = waiting.DEFAULTS_DEADLINE_S
    if history.setup.is_bridge:
        waiting.DEADLINE_S = waiting.BRIDGE_DEADLINE_S
    if history.setup.layout:
        trial = BridgeTrial(ParallelCluster(history, folder))
        trial.run(draw_parallel_trainings(seed), actions)
    elif history.setup.is_bridge:
        trial = BridgeTrial(BridgeCluster(history, folder))
        trial.run(draw_trainings(seed), actions)
    else:
        trial = Trial(Cluster(history, folder))
        trial.run(draw_episodes(seed, actions))
    if not history.stuck:
        trial.compare()
    history.cpu_s = sum(entry.ticks for entry in list_processes().values()) / os.sysconf("SC_CLK_TCK")
    history.save(folder / "history.json")


if __name__ == "__main__":
    # An ordinary exit would wait for threads and templates. The kernel ends them with the sandbox.
    try:
        main()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)

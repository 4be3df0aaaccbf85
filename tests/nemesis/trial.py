"""Applies the actions of one seed to its job.

1. The job starts, and an operator saves a first checkpoint.
2. Each episode applies its actions. The job must then recover: all agents are connected, and all ranks finish steps.
   If the episode ends the job, all nodes are first replaced by empty ones.
3. The job is stopped, and started once more with a last step, to which it must train.
4. A job without faults trains the same steps, for comparison.

Like Kubernetes, the cluster starts an agent again whenever one has exited.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from math import inf

from perdure.protocol.exit_codes import ExitCode

from . import oracle
from .actions import Injection
from .cluster import ENDLESS, Cluster
from .ends import Ending
from .history import Point
from .schedule import ENDS, EPOCH_STEPS, Episode, Kind, Planned
from .waiting import Stuck, wait_until

RECOVERED_STEPS = 2
"""The job has recovered when all ranks have finished this many steps in one round."""
FINAL_STEPS = 3
STARTS = 4
"""How often the cluster starts a node's agent in one episode."""


class NoCheckpointLeft(Exception):
    """The job has ended with the code CHECKPOINTS_SPENT, so starting it again is of no use."""


class Trial:
    """The run of one seed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.history = cluster.history
        self._threads = ThreadPoolExecutor()
        self._starts: list[str] = []
        """The nodes whose agent the cluster has started in this episode."""

    def run(self, episodes) -> None:
        try:
            self._recover()
            self._run_episode(_unplanned(Kind.CHECKPOINT))
            for episode in episodes:
                self._run_episode(episode)
            self._finish()
        except Stuck as error:
            self.history.stuck = str(error)
        except NoCheckpointLeft:
            pass  # the oracle decides whether the job is right
        self.cluster.read_trace()
        self.cluster.read_log()
        self.cluster.keep_evidence(self.cluster.folder)

    # ---- an episode -----------------------------------------------------------------------------------------------

    def _run_episode(self, episode: Episode) -> None:
        if episode.end is Kind.KILL_AFTER_TRAINING:
            self._launch_again(is_finite=True, may_restart=self.history.setup.has_defaults)
        else:
            if episode.end is Kind.FAIL_LAST_ROUND:
                self._launch_again(is_finite=False, may_restart=False)
                self._recover()
            self._await_step(follows_checkpoint=episode.follows_checkpoint)
        self._apply(episode)
        if episode.end is not None:
            self._await_end()
            self.cluster.replace_all_nodes()
            self.cluster.steps = ENDLESS
            self.cluster.may_restart = True
        self._recover()

    def _apply(self, episode: Episode) -> None:
        running = {}
        for planned in episode.actions:
            time.sleep(planned.delay_s)
            if planned.kind in ENDS:
                injection = Ending(self.cluster, planned)
            else:
                injection = Injection(self.cluster, planned)
            running[injection] = self._threads.submit(injection.run)
        while unfinished := [injection for injection, future in running.items() if not future.done()]:
            if episode.end is None and all(injection.awaits_command for injection in unfinished):
                self._start_agents()
            time.sleep(0.05)  # each action has a deadline of its own
        for future in running.values():
            future.result()

    def _await_step(self, *, follows_checkpoint: bool) -> None:
        """Wait until a rank begins a step. The intervals may have been changed, which only spoils the aim."""
        setup = self.history.setup
        interval = 1
        if follows_checkpoint and not setup.has_defaults:  # whose periodic checkpoints are minutes apart
            interval = min({setup.local_interval, setup.save_interval} - {None, "auto"}, default=1)
        seen = len(self.cluster.read_trace())

        def has_begun():
            new = self.cluster.read_trace()[seen:]
            return any(note.point is Point.BEGIN and (note.step - 1) % interval == 0 for note in new)

        wait_until(has_begun, "the next step", poll_s=0.01)

    def _start_agents(self) -> bool:
        """Start the agents that are not running, and return whether there was one."""
        missing = [node for node in self.cluster.nodes if not node.has_agent()]
        if any(exit.code == ExitCode.CHECKPOINTS_SPENT for exit in self.history.exits):
            raise NoCheckpointLeft
        for node in missing:
            if self._starts.count(node.name) == STARTS:
                raise Stuck(f"an agent of {node.name} that keeps running")
            self._starts.append(node.name)
            self.cluster.start_agent(node)
        return bool(missing)

    def _recover(self) -> None:
        since = time.time()

        def has_recovered():
            nonlocal since
            if self._start_agents():
                since = time.time()
            return self._is_training(since) and self.cluster.is_whole(since)

        wait_until(has_recovered, "a job that trains with all its agents connected", poll_s=0.1)
        self._end_episode()

    def _end_episode(self) -> None:
        self._starts.clear()
        for action in self.history.actions:
            if action.end < inf:  # an outage may last for several episodes
                action.settled = min(action.settled, time.time())

    def _is_training(self, since: float) -> bool:
        world_size = self.history.setup.world_size
        recent = self.cluster.read_trace()[-4 * world_size * (RECOVERED_STEPS + 1) :]
        if len({note.round for note in recent}) != 1 or any(note.point is Point.LEAVE for note in recent):
            return False
        finishers = [note.rank for note in recent if note.point is Point.FINISH and note.at > since]
        return all(finishers.count(rank) >= RECOVERED_STEPS for rank in range(world_size))

    # ---- the end --------------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._launch_again(is_finite=True, may_restart=True)
        self.history.last_step = self.cluster.steps
        self._await_end()

    def _launch_again(self, *, is_finite: bool, may_restart: bool) -> None:
        """Stop the job, and start it on the same nodes. is_finite: it gets a last step, which is a few steps away."""
        (stop,) = _unplanned(Kind.TERMINATE).actions
        Injection(self.cluster, stop).run()
        self._await_end()
        if is_finite:
            self.cluster.steps = self._furthest_step() + FINAL_STEPS
        if self.history.setup.script == "epoch_trainer.py":
            self.cluster.steps += -self.cluster.steps % EPOCH_STEPS
        self.cluster.may_restart = may_restart
        self._end_episode()
        self._start_agents()

    def _await_end(self) -> None:
        for node in self.cluster.nodes:
            node.await_exit()

        def is_clean():
            self.history.leftovers = self._leftovers()
            return not self.history.leftovers

        wait_until(is_clean, "the end of all that the job has left", poll_s=0.2)

    def _leftovers(self) -> list[str]:
        return [text for node in self.cluster.nodes if node.is_on for text in node.leftovers()]

    def _furthest_step(self) -> int:
        return max(note.step for note in self.cluster.read_trace() if note.point is not Point.END)

    def compare(self) -> None:
        """Record the bits of the promised checkpoints and of an undisturbed job."""
        self.history.stored_bits = self.cluster.read_checkpoints(oracle.promised_steps(self.history))
        self.history.reference = self.cluster.run_reference(self._furthest_step())


def _unplanned(kind: Kind) -> Episode:
    return Episode(follows_checkpoint=False, actions=[Planned(0, kind, delay_s=0, duration_s=0, seed=0)])

"""The actions that end the job. `trial.py` then starts its next attempt on nodes with empty disks."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from .actions import WRITER, Injection
from .history import Note, Point
from .schedule import Kind
from .storage import NoTarget
from .waiting import wait_until


class Ending(Injection):
    """An action that returns once all agents have exited. Its faults are recorded as parts of it."""

    def run(self) -> None:
        with self._recorded():
            getattr(self, self.planned.kind.value)()
            wait_until(self._has_ended, f"the end of the job after {self.planned.kind.value}")

    def _has_ended(self) -> bool:
        running = [node for node in self.cluster.nodes if node.has_agent()]
        return not running

    def preempt(self) -> None:
        """Send all agents one of a scheduler's signals."""
        number = self.random.choice([signal.SIGTERM, signal.SIGUSR1])
        with self._recorded(Kind.PREEMPT, text=number.name):
            for node in self.cluster.nodes:
                if agent := node.agent:
                    agent.send_signal(number)

    def stop(self) -> None:
        if self._command(Kind.STOP, "stop").code != 0:  # another action may have killed the controller
            self.preempt()

    def stop_in_setup(self) -> None:
        """Fail a rank, and stop the job while the next round has yet to restore what was saved at that fault."""
        with _holding_ranks(Point.ENTER):
            since = time.time()
            self._kill_any_rank()
            self._await_all_ranks(Point.ENTER, since)
            self.random.choice([self.preempt, self.stop])()
            until = time.monotonic() + self.planned.duration_s
            wait_until(lambda: self._has_ended() or time.monotonic() > until, "the end of the set-up")

    def lose_node_for_good(self) -> None:
        """Lose a node for which there is neither a spare nor a replacement."""
        with self._some_node() as node, self._recorded(Kind.LOSE_NODE, nodes=(node.name,)) as action:
            action.hits_controller = self._may_lead(node)
            node.power_off()
            wait_until(self._has_ended, "the end of a job that lacks a node")

    def fail_last_round(self) -> None:
        """Kill a rank of a job that may not restart."""
        self._kill_any_rank()

    def fail_every_setup(self) -> None:
        """Kill a rank of each round before its restore, until the restarts are used up."""
        with _holding_ranks(Point.ENTER):
            while not self._has_ended():
                since = time.time()
                self._kill_any_rank()
                self._await_all_ranks(Point.ENTER, since)

    def kill_after_training(self) -> None:
        """Kill a rank after its last step, while a frozen writer delays that step's checkpoint."""
        since = time.time()
        with ThreadPoolExecutor() as threads, _holding_ranks(Point.END):
            wait_until(lambda: self.cluster.read_trace()[-1].step >= self.cluster.steps, "the last step", poll_s=0.01)
            threads.submit(self._freeze, self.cluster.processes(WRITER), Kind.FREEZE_WRITER)
            self._await_all_ranks(Point.END, since)
            self._kill_any_rank()

    def _kill_any_rank(self) -> None:
        with suppress(NoTarget):  # another action has been faster
            self._kill(self._ranks(), kind=Kind.KILL_RANK)

    def _await_all_ranks(self, point: Point, since: float) -> None:
        """Wait until all ranks of the latest round have passed `point` after `since`, or the job has ended."""

        def arrivals() -> list[Note]:
            notes = [note for note in self.cluster.read_trace() if note.point is point and note.at > since]
            return [note for note in notes if note.round == notes[-1].round]

        world_size = self.cluster.setup.world_size
        wait_until(lambda: len(arrivals()) == world_size or self._has_ended(), f"all ranks at {point.name}")


@contextmanager
def _holding_ranks(point: Point):
    """Let the ranks that reach `point` wait there; see workload.py."""
    order = Path("orders", f"hold.{point.value}")
    order.touch()
    try:
        yield
    finally:
        order.unlink()

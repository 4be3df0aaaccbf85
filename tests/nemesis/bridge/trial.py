"""Applies the actions of a Bridge seed to its trainings.

For each episode, the job must bring all ranks to its moment, with all agents connected. After the last one, it must
complete. If it has ended with another code, it starts again on empty nodes. Plain Bridge then trains for comparison.
A preemption ends all outages, because a job does not start while its `save` is full.
"""

import re
import shutil
import time
from collections.abc import Iterator
from concurrent import futures
from contextlib import ExitStack
from pathlib import Path

from perdure.protocol.exit_codes import ExitCode

from ..actions import Injection
from ..ends import Ending
from ..history import Note, Point, Training
from ..schedule import ENDS, SITE_OUTAGES, STEP_FAULTS, Kind, Planned
from ..trial import Trial
from ..waiting import Stuck, wait_until
from .cluster import BridgeCluster
from .outages import LastingOutage, PassingOutage
from .schedule import PLACES, SAVE_OUTAGES, STEPS, Episode, Moment, Plan
from .step_actions import StepFault

POINTS = {
    Moment.SETUP: Point.BEGIN,
    Moment.STEP: Point.BEGIN,
    Moment.SAVE: Point.FINISH,
    Moment.EVALUATION: Point.EVALUATE,
    Moment.END: Point.EVALUATE,
    Moment.EXPORT: Point.RETURN,
}
"""Where the ranks wait for an episode."""
HOLD_IN_SETUP = Path("orders", "hold.enter")
PRIVATE_DIRECTORY = re.compile(r"shm/perdure-\d+-[0-9a-f]{16}$")
RANK_FAULTS = {Kind.KILL_RANK, Kind.RAISE, Kind.GPU_ERROR, Kind.HANG}
HEAD_START_S = 1.0
"""How long the ranks keep waiting for the end of an action that is meant to find them at the moment."""


class BridgeTrial(Trial):
    """The run of one Bridge seed."""

    cluster: BridgeCluster

    def __init__(self, cluster: BridgeCluster) -> None:
        super().__init__(cluster)
        self._outages: dict[Kind, ExitStack] = {}

    def run(self, plans: Iterator[Plan], actions: int) -> None:
        """Run whole trainings until that many actions have found a target."""
        try:
            while self.history.action_count < actions:
                self._train(next(plans))
                self.cluster.read_trace()
                self.history.save(self.cluster.folder / "history.json")  # so that `judge` need not wait for the end
        except Stuck as error:
            self.history.stuck = str(error)
            self.cluster.read_log()
            self.cluster.keep_evidence(self.cluster.folder)
        self.cluster.read_trace()

    def compare(self) -> None:
        home = self.cluster.durable.path / "plain"
        self.history.reference = self.cluster.run_plain_bridge(home)
        self.history.reference_saves = self.cluster.read_saves(home)

    # ---- a training -----------------------------------------------------------------------------------------------

    def _train(self, plan: Plan) -> None:
        cluster = self.cluster
        cluster.prepare(plan.variant)
        self._began = time.time()
        first = plan.episodes[0]
        self._aim_at(first)
        if first.step == 0:
            HOLD_IN_SETUP.touch()
        for index, (episode, following) in enumerate(zip(plan.episodes, [*plan.episodes[1:], None], strict=True)):
            self._await_moment(episode)
            self._switch_outages(plan, index)
            if episode.actions:
                cluster.note_stated_risk()
                self._strike(episode, following)
            else:
                self._aim_at(following)
                HOLD_IN_SETUP.unlink(missing_ok=True)
        self._await_completion()

        saved_bits = cluster.read_saves(cluster.home)
        exported_bits = cluster.read_exports(cluster.home)
        plotted_steps = cluster.read_plotted_steps()
        evidence = cluster.folder / cluster.home.name
        evidence.mkdir()
        shutil.copytree(cluster.home / "save", evidence / "save")
        cluster.read_log()
        cluster.keep_evidence(evidence)
        cluster.clear_run_dir()
        training = Training(
            start=self._began,
            end=time.time(),
            saved_bits=saved_bits,
            exported_bits=exported_bits,
            plotted_steps=plotted_steps,
        )
        self.history.trainings.append(training)

    def _await_completion(self) -> None:
        self._await_end()
        if self.history.exits[-1].code != ExitCode.COMPLETED:  # the oracle decides whether the job had a reason
            self.cluster.replace_all_nodes()
            self._end_episode()
            self._start_agents()
            self._await_end()
        self._end_episode()
        for node in self.cluster.nodes:
            if not node.is_on:
                node.boot()

    # ---- outages --------------------------------------------------------------------------------------------------

    def _switch_outages(self, plan: Plan, index: int) -> None:
        """Begin and end the outages at the episode with that `index`."""
        for planned, first, until in plan.outages:
            if index == first:
                self._outages[planned.kind] = ExitStack()
                self._outages[planned.kind].enter_context(LastingOutage(self.cluster, planned).applied())
            elif index == until and planned.kind in self._outages:
                time.sleep(planned.duration_s)
                self._outages.pop(planned.kind).close()
                self._await_moment(
                    plan.episodes[index]
                )  # the job may have begun a restart, and can show its status again

    def _end_outages(self) -> None:
        while self._outages:
            _, outage = self._outages.popitem()
            outage.close()

    def _leftovers(self) -> list[str]:
        found = super()._leftovers()
        if self._outages.keys() & SAVE_OUTAGES:  # the local tier stays if it has steps that `save` lacks
            return [text for text in found if not PRIVATE_DIRECTORY.search(text)]
        return found

    # ---- an episode -----------------------------------------------------------------------------------------------

    def _aim_at(self, episode: Episode | None) -> None:
        if episode is None:
            self.cluster.release_ranks()
        else:
            self.cluster.aim_at(episode.step, POINTS[episode.moment])

    def _await_moment(self, episode: Episode) -> None:
        since = time.time()
        aim = episode.step, PLACES.index(POINTS[episode.moment].value)

        def is_there(note: Note) -> bool:
            if episode.step == 0:
                return note.point is Point.ENTER
            return note.point.value in PLACES and (note.step, PLACES.index(note.point.value)) >= aim

        def has_arrived():
            nonlocal since
            if self._start_agents():
                since = time.time()
            if not self._are_all_ranks(is_there):
                return False
            if Kind.FILL_SITE in self._outages:  # the controller cannot publish its status
                return not self._is_restart_pending()
            # The moment may be within a round's first step.
            return episode.moment is Moment.EXPORT or self.cluster.is_whole(since, needs_step=False)

        wait_until(has_arrived, f"a whole job at the {episode.moment.value} of step {episode.step}", poll_s=0.2)
        self._end_episode()

    def _is_restart_pending(self) -> bool:
        """Whether an action has failed a rank, and no rank has entered a round since."""
        entered = max(note.at for note in self.history.notes if note.point is Point.ENTER)
        return any(action.kind in RANK_FAULTS and action.start > entered for action in self.history.actions)

    def _are_all_ranks(self, is_there) -> bool:
        """Whether all ranks of the latest round are alive, and `is_there` holds for their last notes."""
        notes = [note for note in self.cluster.read_trace() if note.at > self._began]
        latest_round = [note.round for note in notes if note.point is Point.ENTER][-1:]
        last_notes = {note.pid: note for note in notes if note.round in latest_round}
        arrived = [pid for pid, note in last_notes.items() if is_there(note) and Path(f"/proc/{pid}").exists()]
        return len(arrived) == self.history.setup.world_size

    def _strike(self, episode: Episode, following: Episode | None) -> None:
        """Apply the actions, and let the ranks go on to the `following` episode."""
        actions = list(episode.actions)
        if episode.moment is Moment.SETUP and episode.step > 0:
            self._cause_setup(actions.pop(0))
        running = []
        if episode.moment in (Moment.END, Moment.EXPORT):  # the job would otherwise finish first
            running += map(self._start, actions)
            actions.clear()
        elif actions and actions[0].delay_s == 0:
            running.append(self._start(actions.pop(0)))
        futures.wait(running, timeout=HEAD_START_S)
        is_preempted = any(planned.kind is Kind.PREEMPT for planned in episode.actions)
        if is_preempted:  # ranks that wait cannot stop
            self.cluster.aim_at(STEPS, Point.EVALUATE)
        else:
            self._aim_at(following)
        HOLD_IN_SETUP.unlink(missing_ok=True)
        if episode.moment is Moment.SAVE:
            self._await_write(episode.step, freeze=running[0])
        for planned in actions:
            if not (is_preempted or episode.step == STEPS):
                time.sleep(planned.delay_s)
            running.append(self._start(planned))
        for future in running:
            future.result()  # each action has a deadline of its own
        if is_preempted:
            self._await_end()
            self._end_outages()
            self.cluster.replace_all_nodes()
            self._aim_at(following)

    def _start(self, planned: Planned):
        if planned.kind in ENDS:
            return self._threads.submit(Ending(self.cluster, planned).run)
        if planned.kind in SITE_OUTAGES:
            return self._threads.submit(PassingOutage(self.cluster, planned).run)
        if planned.kind in STEP_FAULTS:
            return self._threads.submit(StepFault(self.cluster, planned).run)
        return self._threads.submit(Injection(self.cluster, planned).run)

    def _cause_setup(self, kill: Planned) -> None:
        HOLD_IN_SETUP.touch()
        Injection(self.cluster, kill).run()
        wait_until(lambda: self._are_all_ranks(lambda note: note.point is Point.ENTER), "all ranks in a new set-up")

    def _await_write(self, step: int, freeze) -> None:
        """Wait until the ranks have handed over the checkpoint of `step`, or for as long as its writer is frozen."""
        if step == STEPS:  # the ranks wait for the last write
            time.sleep(HEAD_START_S)
            return
        wait_until(lambda: freeze.done() or self._are_all_ranks(lambda note: note.step > step), "the start of a write")

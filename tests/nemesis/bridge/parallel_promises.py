"""Finds the broken promises that are particular to a parallel seed. Pure. promises.py has the others of Bridge."""

from collections import defaultdict
from collections.abc import Iterator

from ...exemptions import Exemption, is_exempt
from ..history import Action, Blame, History, Point, Topic, Violation
from ..schedule import Kind

BAD_GPUS = {Topic.RESULT: Kind.FAULTY_GPU, Topic.STRAGGLER: Kind.SLOW_GPU}
"""The only cause of each of these topics. It lasts until the training ends."""
RANK_FAULTS = {Kind.HANG_IN_STEP, Kind.RAISE, Kind.GPU_ERROR, Kind.KILL_RANK, Kind.FREEZE_RANK}
"""For these, the right node is not enough if the job names a rank."""
GROUP_SIZE = 2
"""The number of consecutive ranks in a tensor-parallel group, or in the other layout in an expert-parallel one."""


def _blames(history: History) -> Iterator[Violation]:
    """The console and `perdure inspect` name the rank or node that got the fault, or none."""
    for blame in history.blames:
        if blame.of_program:
            yield Violation(blame.at, "wrong blame", f"{blame.source} blames the program or the data: {blame.text}")
        elif is_exempt({Exemption.NO_WITNESS: not blame.names_culprit}):
            continue
        elif not any(_is_named(history, blame, action) for action in _causes(history, blame)):
            named = [] if blame.rank is None else [f"rank {blame.rank}"]
            detail = f"{blame.source} blames {', '.join([*named, *blame.nodes])}: {blame.text[:300]}"
            yield Violation(blame.at, "wrong blame", detail)


def _causes(history: History, blame: Blame) -> list[Action]:
    """Return the actions that may have caused what the blame is for."""
    if blame.topic is Topic.FAULT:
        return [action for action in history.unsettled(blame.at, blame.at) if action.kind not in BAD_GPUS.values()]
    began = max((training.end for training in history.trainings if training.end < blame.at), default=0.0)
    return [action for action in history.during(began, blame.at) if action.kind is BAD_GPUS[blame.topic]]


def _is_named(history: History, blame: Blame, action: Action) -> bool:
    earlier = [note for note in history.notes if note.at < blame.at and note.point is Point.ENTER]
    rank_of_process = {note.pid: note.rank for note in earlier}
    node_of_rank = {note.rank: note.node for note in earlier}
    if blame.rank is not None and action.kind in RANK_FAULTS:
        return blame.rank == rank_of_process.get(action.pid)
    nodes = blame.nodes or [node_of_rank.get(blame.rank)]
    return any(node in action.nodes for node in nodes)


def _split_groups(history: History) -> Iterator[Violation]:
    """With `granularity=node`, no tensor-parallel or expert-parallel group spans two nodes."""
    if history.setup.granularity != "node":
        return
    for round in history.rounds():
        nodes_of_group = defaultdict(set)
        for note in round.at_point(Point.ENTER):
            nodes_of_group[note.rank // GROUP_SIZE].add(note.node)
        for group, nodes in nodes_of_group.items():
            if len(nodes) > 1:
                detail = f"the group of rank {group * GROUP_SIZE} spans {' and '.join(sorted(nodes))}"
                yield Violation(round.entered, "split group", f"{detail} in round {round.name}")


CHECKS = (_blames, _split_groups)

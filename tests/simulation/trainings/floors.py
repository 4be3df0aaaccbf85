"""The steps that the disks and the ranks really hold. A restart or an end that keeps less has lost too much."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, NamedTuple

from ...exemptions import Exemption
from .disks import Checkpoint, Directory
from .trainer import TrueRound
from .verdicts import Rule

if TYPE_CHECKING:
    from .attempt import Attempt

Conditions = dict[Exemption, object]


class Floor(NamedTuple):
    """A step that has survived in `holder`. unless: when a job may lose it nevertheless."""

    step: int
    holder: str
    rule: Rule
    unless: Conditions


def in_memory(attempt: Attempt, round: TrueRound) -> Iterator[Floor]:
    """Yield the steps that have outlived `round` in its ranks, or in their writers."""
    if not round.has_failed:
        unless = {Exemption.FURTHER_FAULT: _has_died_with_writer(attempt, round, round.step)}
        yield Floor(round.step, "all ranks had the state", Rule.PLANNED, unless)
        return
    if attempt.has_replicas and any(rank.alive or rank.is_retired for rank in round.survivors):
        unless = _threats(attempt, round, round.step, since=round.offered_at)
        unless[Exemption.SLOW_WRITE] = attempt.slow_write_s is not None
        if not any(unless.values()):
            attempt.covers("required rescue")
        yield Floor(round.step, "a replica had the state", Rule.VERIFIED, unless)
    if round.standby_step and round.nodes.isdisjoint(attempt.nodes_lost_since(round.began_at)):
        unless = _threats(attempt, round, round.standby_step, since=round.stepped_at)
        if not any(unless.values()):
            attempt.covers("required standby at the end" if attempt.over else "required standby")
        yield Floor(round.standby_step, f"host memory had step {round.standby_step}", Rule.VERIFIED, unless)


def _threats(attempt: Attempt, round: TrueRound, step: int, *, since: float) -> Conditions:
    """Return what may keep `step` from reaching a disk after the time `since`."""
    training = attempt.training
    later = [each for each in training.disks.checkpoints.values() if training.owns(each) and each.step >= step]
    tiers = _tiers(attempt, round)
    has_broken_tier = any(each.broken_at >= attempt.started_at + since for tier in tiers for each in tier)
    has_lost_node = not round.nodes.isdisjoint(attempt.nodes_lost_since(since))
    return {
        Exemption.SUSPECT_STATE: round.faults,
        Exemption.DAMAGE: round.was_unreadable or not all(each.is_intact for each in later),
        Exemption.FURTHER_FAULT: has_broken_tier or has_lost_node or _has_died_with_writer(attempt, round, step),
        Exemption.OUTAGE: not any(all(each.works_since(attempt.started_at + since) for each in tier) for tier in tiers),
    }


def _tiers(attempt: Attempt, round: TrueRound) -> list[list[Directory]]:
    """Return for each tier the directories that must work to take a checkpoint of `round`."""
    training = attempt.training
    tiers = [[training.directory]] if training.directory else []
    if attempt.settings.non_persistent_local_ckpt_dir:
        nodes = {rank.agent.node for rank in round.survivors} if attempt.has_replicas else round.nodes
        tiers.append([training.disks.local[node] for node in nodes])
    return tiers


def _has_died_with_writer(attempt: Attempt, round: TrueRound, step: int) -> bool:
    return any(save.step >= step and save.round == round.index for save in attempt.died_with_writer)


def on_nodes(attempt: Attempt, nodes: Collection[str], rule: Rule) -> Iterator[Floor]:
    """Yield the local checkpoints of the present branch whose shards are all on `nodes`."""
    for checkpoint in complete_on(attempt, nodes):
        yield Floor(checkpoint.step, f"{checkpoint.save} is only on the local tier", rule, doubts(attempt, checkpoint))


def doubts(attempt: Attempt, checkpoint: Checkpoint) -> Conditions:
    """Return the reasons not to trust a complete checkpoint."""
    return {
        Exemption.DAMAGE: not checkpoint.is_intact,
        Exemption.SUSPECT_STATE: checkpoint.save in attempt.training.quarantined or is_doubtful(attempt, checkpoint),
        Exemption.NO_IDENTITY: _is_unidentifiable(attempt, checkpoint),
    }


def complete_on(attempt: Attempt, nodes: Collection[str]) -> list[Checkpoint]:
    training, disks = attempt.training, attempt.training.disks
    if not attempt.settings.non_persistent_local_ckpt_dir:
        return []
    saves = sorted({save for node in nodes for save in disks.local[node].shards})
    complete = (disks.checkpoints[save] for save in saves if disks.is_complete_locally(save, set(nodes)))
    own = (each for each in complete if each.training == training.name)  # a copy of `save` inherits none of them
    return [each for each in own if each.branch == training.branch and not each.is_trial]


def is_doubtful(attempt: Attempt, checkpoint: Checkpoint) -> bool:
    """Whether the state may have caused the failure after which it was written, and it has replaced no checkpoint."""
    if not attempt.rounds or not attempt.training.owns(checkpoint):
        return False
    if checkpoint is attempt.rounds[-1].resume:
        return False
    failed = (round for round in attempt.rounds[-2:] if round.faults)  # its deletion may run in the next round
    is_standby = any(checkpoint.save.round == round.index and checkpoint.step in round.standbys for round in failed)
    directory = attempt.training.directory
    replaced = attempt.training.quarantined.intersection(directory.replaced if directory else ())
    has_replaced = any(save.step == checkpoint.step for save in replaced)
    return is_standby and not has_replaced


def _is_unidentifiable(attempt: Attempt, checkpoint: Checkpoint) -> bool:
    """Whether an earlier job has stored no identity and left nothing in `save`, so that it may be of any training."""
    if not checkpoint.is_old_format or attempt.is_old_release:
        return False
    return not any(each.is_old_format for each in attempt.training.stored())

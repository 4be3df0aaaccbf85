"""Draws the trainings of a Bridge seed, and their actions.

A seed runs one short training after another, because the set-up and the end come only once in each. All have the same
recipe, so one run of plain Bridge is the reference for all. Each episode aims at a *moment*, at which the ranks wait.
A full or read-only file system is an `Outage`, which lasts from one moment to a later one. A stall or the silence of
several nodes is an action of an episode.
"""

import enum
from collections.abc import Iterator
from itertools import count
from random import Random
from typing import NamedTuple

from ..schedule import STALLS, TIMEOUT_S, Kind, Planned, Setup, draw_setup

STEPS = 14
SAVE_INTERVAL = 4
EVAL_INTERVAL = 5
FROZEN_WRITER_S = 5.0
PLACES = ("begin", "finish", "evaluate", "return")
"""The values of the `Point`s at which the ranks can wait, in their order within a step."""


class Moment(enum.Enum):
    """When the actions of an episode begin."""

    SETUP = "setup"
    """The model is loaded, and the data is not. After step 0, the first action kills a rank to cause a set-up."""
    STEP = "step"
    SAVE = "save"
    """The first action freezes a writer before the save, so that the others meet an unfinished write."""
    EVALUATION = "evaluation"
    END = "end"
    """In the evaluation after the last step and its save."""
    EXPORT = "export"
    """After `pretrain()` has returned."""


STRETCHES = (
    [(Moment.SETUP, 0), (Moment.STEP, 1), (Moment.SAVE, 4), (Moment.SAVE, 4), (Moment.EVALUATION, 5)],
    [(Moment.SETUP, 7), (Moment.STEP, 7), (Moment.SAVE, 8), (Moment.SAVE, 8), (Moment.EVALUATION, 10)],
    [(Moment.SAVE, STEPS), (Moment.END, STEPS), (Moment.END, STEPS), (Moment.EXPORT, STEPS)],
)
"""A training has one episode in each stretch, at one of these moments and steps."""
QUIET_STEPS = (11, 13)
"""Outages also begin and end at these steps, which have no other action. A save lies between them."""
SAVE_OUTAGES = {Kind.FILL_DURABLE: 2, Kind.FILL_SITE: 3, Kind.READ_ONLY_NODE: 3, None: 1}
"""A training has at most one outage of `save`, with these weights."""
FILL_LOCAL_SHARE = 0.6
DYING_WRITER_SHARE = 0.6
"""In this share of the episodes at a save, the frozen writer dies."""
OUTAGE_TAIL_S = 2.0
"""How long an outage continues at its last moment, so that a write in the background meets it."""
TEST_WRITE_S = 5.0
"""How long a job may take from a node's second failed save to its verdict on that node."""
LONG_OUTAGE_S = 3 * TIMEOUT_S
"""Longer than `hard_timeout` or `takeover_timeout`, and then `heartbeat_timeout`."""

WEIGHTS = {
    Kind.KILL_RANK: 6,
    Kind.KILL_SAVE_WORKER: 6,
    Kind.LOSE_NODE: 4,
    Kind.LOSE_NODE_FOR_GOOD: 4,
    Kind.STALL_SITE: 4,
    Kind.SILENCE_NODES: 4,
    Kind.STALL_ONE_NODE: 3,
    Kind.RAISE: 3,
    Kind.PREEMPT: 3,
    Kind.KILL_SPARE: 2,
    Kind.KILL_WRITER: 2,
    Kind.GPU_ERROR: 2,
    Kind.HANG: 2,
    Kind.KILL_CONTROLLER: 1,
    Kind.KILL_DAEMON: 1,
    Kind.KILL_FORK_SERVER: 1,
    Kind.KILL_AGENT: 1,
    Kind.FREEZE_RANK: 1,
    Kind.PARTITION: 1,
}
"""The kinds that are drawn, and how often."""
NEED_STEPS_LEFT = {Kind.LOSE_NODE, Kind.KILL_AGENT, Kind.PARTITION, Kind.SILENCE_NODES, Kind.PREEMPT}
"""After these, an agent must join the job again, which it cannot once the training has ended."""
AFTER_PRETRAIN = {Kind.KILL_RANK, Kind.KILL_SPARE, Kind.KILL_DAEMON, Kind.KILL_FORK_SERVER, *STALLS}
NEED_RUN_DIR = NEED_STEPS_LEFT | {Kind.KILL_CONTROLLER, Kind.LOSE_NODE_FOR_GOOD}
"""After these, an agent or a controller may have to start, which waits for room in the run directory."""


class Episode(NamedTuple):
    """Actions that overlap."""

    moment: Moment
    step: int
    actions: list[Planned]


class Variant(NamedTuple):
    """What differs between the trainings of a seed. None of it changes the bits."""

    reads_rank_early: bool = False
    """The script reads RANK at its top. Otherwise it asks Bridge after `pretrain()`."""
    restarts_in_process: bool = False
    standby_interval: int | str = "auto"
    replication: int = 0
    saves_to_scratch: bool = False
    """`save` has a quota of its own."""
    apart: str | None = None
    """The node whose mount can stall alone."""
    sets_replacement_timeout: bool = True
    """With that setting, a job has no special wait for silent nodes."""
    swaps_stragglers: bool = False


class Outage(NamedTuple):
    """It begins before the actions of the episode with the index `first`, and ends before those of `until`."""

    planned: Planned
    first: int
    until: int


class Plan(NamedTuple):
    """One training."""

    variant: Variant
    episodes: list[Episode]
    outages: list[Outage]


def draw_trainings(seed: int) -> Iterator[Plan]:
    """Yield trainings without end."""
    random = Random(f"trainings {seed}")
    of_storage = Random(f"storage {seed}")
    of_writers = Random(f"writers {seed}")
    setup = draw_setup(seed)
    numbers = count(1)
    while True:
        variant = Variant(
            reads_rank_early=random.random() < 0.5,
            restarts_in_process=random.random() < 0.3,
            standby_interval=random.choice(["auto", 1]),
        )
        episodes = []
        for stretch in STRETCHES:
            moment, step = random.choice(stretch)
            kinds = draw_kinds(random, setup, moment, step, WEIGHTS)
            actions = [draw_action(random, next(numbers), kind) for kind in kinds]
            death = Kind.KILL_SAVE_WORKER if setup.has_megatrons_writer else Kind.KILL_WRITER
            if moment is Moment.SAVE and death not in kinds and of_writers.random() < DYING_WRITER_SHARE:
                actions.append(draw_action(of_writers, next(numbers), death))
            episodes.append(Episode(moment, step, actions))
        episodes[-1:-1] = [Episode(Moment.STEP, step, []) for step in QUIET_STEPS]
        outages = _draw_outages(of_storage, numbers, episodes)
        yield Plan(_fit_variant(of_storage, variant, setup, episodes, outages), episodes, outages)


def _draw_outages(random: Random, numbers: Iterator[int], episodes: list[Episode]) -> list[Outage]:
    """Draw the lasting outages of a training. An episode that would hide one of them loses some of its actions."""
    kinds = random.choices(list(SAVE_OUTAGES), list(SAVE_OUTAGES.values()))
    if random.random() < FILL_LOCAL_SHARE:
        kinds.append(Kind.FILL_LOCAL)
    outages = [_draw_outage(random, next(numbers), kind, len(episodes)) for kind in kinds if kind is not None]
    for planned, first, until in outages:
        if planned.kind is Kind.FILL_SITE:
            for episode in episodes[first:until]:
                episode.actions[:] = [action for action in episode.actions if action.kind not in NEED_RUN_DIR]
        if planned.kind is Kind.READ_ONLY_NODE and random.random() < 0.5:  # no other fault moves the rank
            episodes[:2] = [Episode(Moment.STEP, save - 1, []) for save in (SAVE_INTERVAL, 2 * SAVE_INTERVAL)]
    return outages


def _draw_outage(random: Random, number: int, kind: Kind, episode_count: int) -> Outage:
    last = episode_count - 1
    if kind is not Kind.FILL_LOCAL:  # the script needs its last checkpoint, and room for the export
        last -= 1
    if kind is Kind.READ_ONLY_NODE:  # perdure's writer gives a save up only at the next one, so it takes three
        planned = Planned(number, kind, 0.0, OUTAGE_TAIL_S + TEST_WRITE_S, random.getrandbits(32))
        return Outage(planned, 0, last)
    first, until = sorted(random.sample(range(last + 1), 2))
    return Outage(Planned(number, kind, 0.0, OUTAGE_TAIL_S, random.getrandbits(32)), first, until)


def _fit_variant(
    random: Random, variant: Variant, setup: Setup, episodes: list[Episode], outages: list[Outage]
) -> Variant:
    """Add the settings and mounts that the actions need."""
    kinds = {planned.kind for episode in episodes for planned in episode.actions}
    kinds |= {outage.planned.kind for outage in outages}
    if Kind.STALL_ONE_NODE in kinds:
        variant = variant._replace(apart=random.choice(setup.nodes[: setup.training_nodes]))
    return variant._replace(
        replication=int(Kind.FILL_LOCAL in kinds or random.random() < 0.5),
        saves_to_scratch=Kind.FILL_DURABLE in kinds,
        sets_replacement_timeout=Kind.SILENCE_NODES not in kinds,
    )


def _possible_kinds(setup: Setup, moment: Moment, step: int, weights: dict[Kind, int]) -> list[Kind]:
    possible = set(weights)
    if not setup.has_megatrons_writer:
        possible.remove(Kind.KILL_SAVE_WORKER)
    if moment is not Moment.STEP or step == 1:  # a hang elsewhere would cost the long timeout of the set-up
        possible -= {Kind.HANG, Kind.HANG_IN_STEP}
    if moment is not Moment.END:
        possible.discard(Kind.LOSE_NODE_FOR_GOOD)
    if step == STEPS:
        possible -= NEED_STEPS_LEFT
    if moment is Moment.EXPORT:
        possible &= AFTER_PRETRAIN
    return [kind for kind in weights if kind in possible]


def draw_kinds(random: Random, setup: Setup, moment: Moment, step: int, weights: dict[Kind, int]) -> list[Kind]:
    drawn = []
    if moment is Moment.SETUP and step > 0:
        drawn.append(Kind.KILL_RANK)
    if moment is Moment.SAVE:
        drawn.append(Kind.FREEZE_SAVE_WORKER if setup.has_megatrons_writer else Kind.FREEZE_WRITER)
    left = _possible_kinds(setup, moment, step, weights)
    for _ in range(random.choice([1, 1, 2])):
        (kind,) = random.choices(left, [weights[kind] for kind in left])
        drawn.append(kind)
        left.remove(kind)
        if kind in NEED_STEPS_LEFT:  # an agent that starts during a preemption would miss the signal
            left = [other for other in left if other not in NEED_STEPS_LEFT]
        if kind in STALLS:
            left = [other for other in left if other not in STALLS]
    return drawn


def draw_action(random: Random, number: int, kind: Kind) -> Planned:
    delay_s = random.choice([0.0, random.uniform(0, 0.2), random.uniform(0, 1.0)])
    if kind in (Kind.FREEZE_WRITER, Kind.FREEZE_SAVE_WORKER):
        return Planned(number, kind, 0.0, FROZEN_WRITER_S, random.getrandbits(32))
    duration_s = random.choice([0.5, 2, 1.6 * TIMEOUT_S])
    if kind in STALLS or kind is Kind.SILENCE_NODES:
        duration_s = LONG_OUTAGE_S
    return Planned(number, kind, delay_s, duration_s, random.getrandbits(32))

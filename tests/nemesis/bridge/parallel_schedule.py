"""Draws the trainings of a parallel seed, and their actions. schedule.py describes the episodes and their moments.

These seeds have no outages of the storage. A training has at most one bad GPU, because there is one spare node. That
GPU stays bad until the training ends, also through a preemption.
"""

from collections.abc import Iterator
from itertools import count
from random import Random

from ..schedule import Kind, Planned, Setup, draw_setup
from .schedule import STEPS, Episode, Moment, Plan, Variant, draw_action, draw_kinds

MICROBATCHES = 2
"""The microbatches of a pipeline in each step."""
STRETCHES = (
    [(Moment.SETUP, 0), (Moment.STEP, 2), (Moment.STEP, 3), (Moment.SAVE, 4), (Moment.SAVE, 4), (Moment.EVALUATION, 5)],
    [(Moment.SETUP, 7), (Moment.STEP, 7), (Moment.STEP, 7), (Moment.SAVE, 8), (Moment.EVALUATION, 10)],
    [(Moment.STEP, 12)],
    [(Moment.SAVE, STEPS), (Moment.END, STEPS), (Moment.EXPORT, STEPS), None, None],
)
"""A training has one episode in each stretch, at one of these moments and steps. None stands for no episode."""
FAULTY_GPU_STEPS = (3, 7, 12)
"""For each of the first stretches, the step at which a faulty GPU may take the place of its episode."""
SLOW_GPU_STEP = 2
"""A slow GPU takes the place of the first two episodes, because the job needs many steps to be sure of it."""
BAD_GPUS = {Kind.FAULTY_GPU: 4, Kind.SLOW_GPU: 2, None: 1}

WEIGHTS = {
    Kind.HANG_IN_STEP: 24,
    Kind.KILL_RANK: 5,
    Kind.PREEMPT: 5,
    Kind.RAISE: 4,
    Kind.KILL_SAVE_WORKER: 4,
    Kind.GPU_ERROR: 3,
    Kind.LOSE_NODE: 3,
    Kind.KILL_WRITER: 2,
    Kind.KILL_SPARE: 2,
    Kind.FREEZE_RANK: 2,
    Kind.KILL_AGENT: 1,
    Kind.KILL_CONTROLLER: 1,
    Kind.KILL_DAEMON: 1,
}
"""The kinds that are drawn, and how often. A hang is possible at fewer moments than the others."""


def draw_parallel_trainings(seed: int) -> Iterator[Plan]:
    """Yield trainings without end."""
    random = Random(f"trainings {seed}")
    setup = draw_setup(seed)
    numbers = count(1)
    while True:
        moments = [random.choice(stretch) for stretch in STRETCHES]
        episodes = [_draw_episode(random, numbers, setup, *moment) for moment in moments if moment is not None]
        (bad_gpu,) = random.choices(list(BAD_GPUS), list(BAD_GPUS.values()))
        if bad_gpu is Kind.FAULTY_GPU:
            index = random.randrange(len(FAULTY_GPU_STEPS))
            episodes[index] = _alone(random, next(numbers), bad_gpu, FAULTY_GPU_STEPS[index])
        if bad_gpu is Kind.SLOW_GPU:
            episodes[:2] = [_alone(random, next(numbers), bad_gpu, SLOW_GPU_STEP)]
        variant = Variant(
            reads_rank_early=random.random() < 0.5,
            restarts_in_process=random.random() < 0.5,
            standby_interval=random.choice(["auto", 1]),
            replication=random.choice([0, 1]),
            swaps_stragglers=bad_gpu is Kind.SLOW_GPU,
        )
        yield Plan(variant, episodes, outages=[])


def _draw_episode(random: Random, numbers: Iterator[int], setup: Setup, moment: Moment, step: int) -> Episode:
    kinds = draw_kinds(random, setup, moment, step, WEIGHTS)
    actions = [draw_action(random, next(numbers), kind) for kind in kinds]
    # A hang needs a step that is still to come, so its order must not wait for another action.
    hangs = [planned._replace(delay_s=0.0) for planned in actions if planned.kind is Kind.HANG_IN_STEP]
    others = [planned for planned in actions if planned.kind is not Kind.HANG_IN_STEP]
    return Episode(moment, step, hangs + others)


def _alone(random: Random, number: int, kind: Kind, step: int) -> Episode:
    return Episode(Moment.STEP, step, [Planned(number, kind, 0.0, 0.0, random.getrandbits(32))])

"""The schedules that seeds give."""

from itertools import islice

import pytest

from .bridge.outages import LastingOutage, PassingOutage
from .bridge.parallel_schedule import WEIGHTS, draw_parallel_trainings
from .bridge.schedule import NEED_RUN_DIR, SAVE_OUTAGES, STEPS, Moment, draw_trainings
from .bridge.step_actions import StepFault
from .ends import Ending
from .schedule import (
    BRIDGE_SEEDS,
    MOVE_SEEDS,
    NEEDS_MEGATRON,
    PARALLEL_SEEDS,
    SITE_OUTAGES,
    STANDBY_SEEDS,
    STEP_FAULTS,
    Kind,
    draw_episodes,
    draw_setup,
    possible_kinds,
)
from .seeds import FIXED_SEEDS


def kinds_of(seed, actions):
    outages = []
    if seed in BRIDGE_SEEDS:
        _, episodes, outages = next(draw_trainings(seed))
    elif seed in PARALLEL_SEEDS:
        episodes = next(draw_parallel_trainings(seed)).episodes
    else:
        episodes = draw_episodes(seed, actions)
    kinds = [planned.kind for episode in episodes for planned in episode.actions]
    return kinds + [outage.planned.kind for outage in outages]


@pytest.mark.parametrize("name", FIXED_SEEDS)
def test_a_fixed_seed_has_the_actions_that_it_was_chosen_for(name):
    """A change to the drawing changes every seed. Then search for others."""
    seed, actions, kinds = FIXED_SEEDS[name]
    assert kinds <= set(kinds_of(seed, actions))


def test_the_fixed_seeds_have_each_kind_of_cluster():
    setups = [draw_setup(seed) for seed, _, _ in FIXED_SEEDS.values()]
    assert {setup.script for setup in setups} == {"trainer.py", "epoch_trainer.py", "bridge/trainer.py"}
    assert {setup.model for setup in setups} == {"ddp", "fsdp"}
    assert {setup.ranks_per_node for setup in setups} == {1, 2}
    assert any(setup.spare_nodes for setup in setups)
    assert any(setup.has_bucket for setup in setups)
    assert any(setup.has_gpus for setup in setups)


def test_the_seed_in_the_core_has_all_defaults():
    seed, _, _ = FIXED_SEEDS["defaults"]
    assert draw_setup(seed).has_defaults


@pytest.mark.parametrize("first", [0, STANDBY_SEEDS.start])
def test_a_third_of_the_jobs_have_all_defaults_and_change_none(first):
    seeds = [seed for seed in range(first, first + 36) if draw_setup(seed).has_defaults]
    assert len(seeds) == 12
    assert {Kind.SET, Kind.MOVE}.isdisjoint(kind for seed in seeds for kind in kinds_of(seed, 80))


def test_a_longer_schedule_begins_with_the_shorter_one():
    shorter = list(draw_episodes(7, 10))
    assert list(draw_episodes(7, 30))[: len(shorter)] == shorter


def test_seeds_reach_every_kind_but_only_where_it_is_possible():
    reached = set()
    for seed in (*range(120), *MOVE_SEEDS[:3]):
        kinds = set(kinds_of(seed, 80))
        assert kinds <= set(possible_kinds(draw_setup(seed)))
        reached |= kinds
    assert reached == set(Kind) - NEEDS_MEGATRON - SITE_OUTAGES - STEP_FAULTS


@pytest.mark.parametrize("seed", BRIDGE_SEEDS[:2])
def test_a_bridge_seed_reaches_every_moment_and_the_workers_of_its_writer(seed):
    episodes = [episode for plan in islice(draw_trainings(seed), 30) for episode in plan.episodes]
    assert {episode.moment for episode in episodes} == set(Moment)
    kinds = {planned.kind for episode in episodes for planned in episode.actions}
    assert (kinds >= NEEDS_MEGATRON) == draw_setup(seed).has_megatrons_writer == (seed % 2 == 1)


@pytest.mark.parametrize("seed", BRIDGE_SEEDS[:2])
def test_writers_die_in_most_saves_of_a_bridge_seed(seed):
    plans = islice(draw_trainings(seed), 30)
    saves = [episode for plan in plans for episode in plan.episodes if episode.moment is Moment.SAVE]
    death = Kind.KILL_SAVE_WORKER if draw_setup(seed).has_megatrons_writer else Kind.KILL_WRITER
    assert sum(any(planned.kind is death for planned in save.actions) for save in saves) > len(saves) / 2


@pytest.mark.parametrize("seed", BRIDGE_SEEDS[:2])
def test_a_bridge_seed_fills_both_tiers_and_frees_save_before_the_last_step(seed):
    outages = [(plan, outage) for plan in islice(draw_trainings(seed), 30) for outage in plan.outages]
    assert {outage.planned.kind for _, outage in outages} == {*SAVE_OUTAGES, Kind.FILL_LOCAL} - {None}
    for plan, outage in outages:
        if outage.planned.kind is Kind.FILL_LOCAL:
            assert plan.variant.replication
        else:
            assert plan.episodes[outage.until].step < STEPS


@pytest.mark.parametrize("seed", BRIDGE_SEEDS[:2])
def test_a_bridge_seed_has_each_outage_of_a_site_with_the_settings_that_it_needs(seed):
    reached = set()
    for variant, episodes, outages in islice(draw_trainings(seed), 30):
        kinds = {planned.kind for episode in episodes for planned in episode.actions}
        assert (variant.apart is not None) == (Kind.STALL_ONE_NODE in kinds)
        assert variant.sets_replacement_timeout == (Kind.SILENCE_NODES not in kinds)
        for planned, first, until in outages:
            kinds.add(planned.kind)
            if planned.kind is Kind.FILL_SITE:
                assert not variant.saves_to_scratch
                assert NEED_RUN_DIR.isdisjoint(
                    each.kind for episode in episodes[first:until] for each in episode.actions
                )
        reached |= kinds
    assert reached >= SITE_OUTAGES


def test_eight_parallel_seeds_have_each_layout_with_each_writer_and_granularity():
    setups = [draw_setup(seed) for seed in PARALLEL_SEEDS[3:11]]
    assert len({(setup.layout, setup.has_megatrons_writer, setup.granularity) for setup in setups}) == 8
    assert {(setup.training_nodes, setup.ranks_per_node, setup.spare_nodes) for setup in setups} == {
        (2, 2, 1),
        (3, 2, 1),
    }


@pytest.mark.parametrize("seed", PARALLEL_SEEDS[1:4:2])
def test_a_parallel_seed_reaches_every_moment_and_kind_with_one_bad_gpu_at_a_time(seed):
    plans = list(islice(draw_parallel_trainings(seed), 200))
    assert {plan.variant.restarts_in_process for plan in plans} == {False, True}
    assert {episode.moment for plan in plans for episode in plan.episodes} == set(Moment)
    reached = set()
    for variant, episodes, _ in plans:
        kinds = [planned.kind for episode in episodes for planned in episode.actions]
        assert kinds.count(Kind.FAULTY_GPU) + kinds.count(Kind.SLOW_GPU) <= 1
        assert variant.swaps_stragglers == (Kind.SLOW_GPU in kinds)
        reached.update(kinds)
    assert reached == {*WEIGHTS, *STEP_FAULTS, Kind.FREEZE_SAVE_WORKER}


def test_every_kind_can_be_carried_out():
    methods = {*dir(Ending), *dir(LastingOutage), *dir(PassingOutage), *dir(StepFault)}
    assert [kind for kind in Kind if kind.value not in methods] == []

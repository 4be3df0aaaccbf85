"""Runs random faults on real jobs. A failure prints the seed, the actions and the rounds."""

import secrets
from itertools import count

import pytest

from . import oracle
from .sandbox import missing_requirement, run_seed, runnable_seeds
from .schedule import BRIDGE_SEEDS, MOVE_SEEDS, PARALLEL_SEEDS, STAGES, Setup, draw_setup
from .seeds import FIXED_SEEDS

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    # The oracle checks that the actions have caused these.
    pytest.mark.loses_work("suspect_state", "damaged_checkpoint", "failing_storage", "missing_checkpoint"),
]

NEW_ACTIONS = 30


def require(setup):
    if reason := missing_requirement(setup):
        pytest.skip(reason)


def check(seed, actions, folder):
    history = run_seed(seed, actions, folder)
    if report := oracle.report(history):
        command = f"python -m tests.nemesis seed {seed} --actions {actions}"
        pytest.fail(f"{report}\nThe logs are in {folder}. To run these actions again: {command}", pytrace=False)
    assert history.action_count > 0
    assert history.moves or seed not in MOVE_SEEDS
    assert any(blame.names_culprit for blame in history.blames) or seed not in PARALLEL_SEEDS


@pytest.mark.parametrize("name", FIXED_SEEDS)
def test_a_fixed_seed(name, tmp_path):
    seed, actions, _ = FIXED_SEEDS[name]
    require(draw_setup(seed))
    check(seed, actions, tmp_path / "logs")


@pytest.mark.release
@pytest.mark.parametrize("repetition", range(4))
def test_a_new_seed(repetition, tmp_path):
    require(Setup())
    check(next(runnable_seeds(secrets.randbelow(10**9))), NEW_ACTIONS, tmp_path / "logs")


@pytest.mark.release
@pytest.mark.parametrize("writer", ["perdure", "megatron"])
def test_a_new_bridge_seed(writer, tmp_path):
    seed = secrets.choice(BRIDGE_SEEDS[writer == "megatron" :: 2])
    require(draw_setup(seed))
    check(seed, NEW_ACTIONS, tmp_path / "logs")


@pytest.mark.release
@pytest.mark.parametrize("layout", STAGES)
@pytest.mark.parametrize("writer", ["perdure", "megatron"])
def test_a_new_parallel_seed(writer, layout, tmp_path):
    seeds = count(secrets.choice(PARALLEL_SEEDS[:-8][writer == "megatron" :: 2]), step=2)
    seed = next(seed for seed in seeds if draw_setup(seed).layout == layout)
    require(draw_setup(seed))
    check(seed, NEW_ACTIONS, tmp_path / "logs")

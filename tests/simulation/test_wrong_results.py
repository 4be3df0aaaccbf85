"""Silent data corruption with a known cause, in jobs that are launched three times. `wrong_results.py` runs more."""

import os

import pytest

from .wrong_results import Kind, run_case

FIRST = int(os.environ.get("PERDURE_SIMULATION_SEED", "0"))
QUICK, ALL = 10, 40


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("seeds", [range(QUICK), pytest.param(range(QUICK, ALL), marks=pytest.mark.slow)])
def test_corruption_is_diagnosed_once_without_a_restart_loop(kind: Kind, seeds: range) -> None:
    for seed in seeds:
        run_case(kind, FIRST + seed)


@pytest.mark.parametrize("kind", Kind)
def test_healthy_device_is_never_diagnosed_as_faulty_despite_other_faults(kind: Kind) -> None:
    for seed in range(FIRST, FIRST + QUICK):
        run_case(kind, seed, troubled=True)

"""The hooks that have an effect of their own."""

import pytest

from perdure.integrations.nvrx.inprocess.health_check import FaultCounter, FrozenState
from perdure.integrations.nvrx.inprocess.rank_assignment import ActiveWorldSizeDivisibleBy
from perdure.protocol.settings import Settings


def test_only_a_ranks_own_faults_count_towards_its_limit():
    counter = FaultCounter(max_rank_faults=1)
    interrupted = FrozenState(0, 2, 0, 2, iteration=0)
    failed = FrozenState(0, 2, 0, 2, iteration=1, fn_exception=ValueError())
    for state in (interrupted, failed, interrupted):
        assert counter(state) is state
    with pytest.raises(RuntimeError, match="max_rank_faults=1"):
        counter(failed)


def test_a_divisor_of_the_world_size_becomes_a_setting():
    assert Settings(**ActiveWorldSizeDivisibleBy(4).job_settings()).world_size_multiple_of == 4

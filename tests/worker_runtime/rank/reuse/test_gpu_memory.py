"""When the GPU memory that a process keeps is worth a new process."""

import pytest

from perdure.worker_runtime.rank.reuse.gpu_memory import Usage, judge

GB = 10**9


@pytest.mark.parametrize(
    ("kept", "cached", "needed", "reason"),
    [
        (0, None, None, ""),
        (0.05, 0, 80, ""),
        (4, None, 70, ""),
        (4, 4, 70, ""),
        (1, 4, 70, ""),
        (6, None, 70, "might not fit"),
        (4, 4, 76, ""),
        (0.2, 0, 10, "has grown"),
        (8, 4, 10, "has grown"),
        (4, None, None, "is not known"),
    ],
)
def test_a_cache_that_fits_is_accepted_and_growth_is_not(kept, cached, needed, reason):
    in_bytes = [None if each is None else int(each * GB) for each in (kept, cached, needed)]
    found = judge(Usage(*in_bytes, capacity=80 * GB))
    assert reason in found
    assert bool(found) == bool(reason)

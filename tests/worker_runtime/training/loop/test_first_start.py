"""Which starts from step 0 count as a script's own resume.

tests/faults/loops/test_script_loops.py has the real jobs.
"""

import pytest

from perdure.worker_runtime.training.loop.first_start import Start

FIRST = Start([7], ["1", "2", "3"], has_optimizer_state=False)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, False),
        ({"checksums": ["4", "5", "3"]}, True),
        ({"checksums": ["4", "2", "3"]}, False),
        ({"checksums": ["4", "5", "6"], "seeds": [8]}, False),
        ({"checksums": ["4", "5"]}, False),
    ],
)
def test_other_weights_count_if_most_differ_with_the_same_seeds(change, expected):
    assert FIRST._replace(**change).has_other_weights(FIRST) is expected

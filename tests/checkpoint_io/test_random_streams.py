"""Which new ranks share a random stream. A letter stands for a generator's state on one rank."""

import pytest

from perdure.checkpoint_io.random_streams import StreamHashes, new_seed


@pytest.mark.parametrize(
    ("fresh", "saved", "groups"),
    [
        pytest.param("abcd", "x", [0, 1, 2, 3], id="seeded by rank"),
        pytest.param("aaaa", "x", [0, 0, 0, 0], id="seeded alike"),
        pytest.param("aabbcc", "xx", [0, 0, 2, 2, 4, 4], id="tensor-parallel groups"),
        pytest.param("ababab", "xy", [0, 1, 0, 1, 0, 1], id="seeded by tensor-parallel rank"),
        pytest.param("aaaaa", "xy", [0, 1, 2, 3, 4], id="separated later"),
        pytest.param("abcd", "xx", [0, 0, 0, 0], id="synchronized later"),
    ],
)
def test_streams_are_equal_where_the_script_makes_them_equal(fresh, saved, groups):
    size = len(saved)
    ranks = [StreamHashes(ord(each), ord(saved[rank % size])) for rank, each in enumerate(fresh)]
    streams = [each.saved for each in ranks[:size]]
    for rank, own in enumerate(ranks[size:], size):
        streams.append(new_seed(own, ranks[rank % size], ranks[:size], rank // size, 7) or own.saved)
    assert [streams.index(each) for each in streams] == groups


def test_a_rank_that_returns_later_repeats_no_numbers():
    own, donor = StreamHashes(1, 5), StreamHashes(2, 5)
    assert new_seed(own, donor, [donor], 1, 10) != new_seed(own, donor, [donor], 1, 20)

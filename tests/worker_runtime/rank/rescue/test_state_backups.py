"""Which ranks keep a rank's capsule."""

import pytest

from perdure.worker_runtime.rank.rescue.state_backups import HOLDERS, Replica, holders_of


@pytest.mark.parametrize("nodes", [[0], [0, 0], [0, 0, 0, 0], [0, 1], [0, 0, 0, 1], [0, 1, 1, 2, 2, 2, 3]])
def test_a_capsule_survives_its_process_and_if_possible_its_node(nodes):
    holders = holders_of([Replica(rank, node) for rank, node in enumerate(nodes)])
    for rank, node in enumerate(nodes):
        assert rank not in holders[rank]
        assert min(len(nodes) - 1, 1) <= len(set(holders[rank])) == len(holders[rank]) <= HOLDERS
        assert len({nodes[each] for each in holders[rank]} - {node}) == min(len(set(nodes)) - 1, HOLDERS)
        # A rank that sends nothing does not receive either.
        assert holders[rank] or not any(rank in each for each in holders.values())

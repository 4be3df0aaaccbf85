"""Tests what all ranks of Megatron decide together."""

import pytest

from ...checkpoint_io.ranks import run_ranks


@pytest.mark.slow
def test_all_ranks_get_the_lowest_ranks_reason_without_gathering_objects():
    source = """
    import torch.distributed as dist
    from perdure.integrations.megatron.checkpoints.collectives import first_of_any_rank, on_any_rank

    dist.init_process_group("gloo")
    del dist.all_gather_object
    rank = dist.get_rank()
    for reasons in ([None, "", None], [None, "one", "two"], [None, None, "two"], ["zero", None, "two"]):
        print(first_of_any_rank(reasons[rank]), on_any_rank(bool(reasons[rank])))
    dist.destroy_process_group()
    """
    for rank in run_ranks(3, source):
        assert rank.code == 0, rank
        assert rank.stdout.splitlines() == ["None False", "one True", "two True", "zero True"]

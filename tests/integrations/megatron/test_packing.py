"""Which ranks receive each tensor of a packed state."""

from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron.checkpoints.standbys import packing


class Group(tuple):
    def size(self):
        return len(self)


@pytest.fixture
def receivers_of(monkeypatch):
    """Return a function that gives each rank's broadcasts, from the ranks that have each tensor."""

    def run(group, expert_groups, holders):
        shapes = [{name: ((1,), torch.float32) for name in holders if rank in holders[name]} for rank in group]
        shared = packing.divide(shapes)
        maximum = torch.zeros(len(shared), dtype=torch.int32)

        def all_reduce(tensor, op, group):
            tensor.copy_(torch.maximum(maximum, tensor, out=maximum))

        fake = SimpleNamespace(get_process_group_ranks=list, all_reduce=all_reduce, ReduceOp=torch.distributed.ReduceOp)
        on_cpu = SimpleNamespace(
            tensor=lambda values, dtype, device: torch.tensor(values, dtype=dtype), int32=torch.int32
        )
        monkeypatch.setattr(packing, "distributed", fake)
        monkeypatch.setattr(packing, "torch", on_cpu)
        receivers = {}
        for _ in range(2):  # the first pass collects all ranks' parts of the reduction
            for rank, own in zip(group, shapes, strict=True):
                experts = next((Group(ranks) for ranks in expert_groups if rank in ranks), None)
                receivers[rank] = packing._receivers(shared, own, Group(group), experts)
        return receivers

    return run


def test_a_tensor_stays_in_its_expert_group_unless_another_rank_has_it(receivers_of):
    group, first, second = (0, 2, 4, 6), (0, 4), (2, 6)
    receivers = receivers_of(group, [first, second], {"dense": group, "bias": (0, 2), "first": first, "second": second})
    assert receivers[0] == receivers[4] == {"dense": group, "bias": group, "first": first}
    assert receivers[2] == receivers[6] == {"dense": group, "bias": group, "second": second}


@pytest.mark.parametrize(
    "expert_groups", [[], [(0, 3, 6, 9), (1, 4, 7, 10), (2, 5, 8, 11)]], ids=["none", "not nested"]
)
def test_the_whole_group_receives_without_expert_groups_inside_it(receivers_of, expert_groups):
    group = (0, 2, 4, 6, 8, 10)  # 2 tensor-parallel ranks for the dense layers, and 1 for the experts
    receivers = receivers_of(group, expert_groups, {"expert": (0, 6)})
    assert receivers == {rank: {"expert": group} for rank in group}

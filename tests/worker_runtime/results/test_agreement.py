"""Three real ranks find the maximum of a number, a rank at another step, and a rank with different values."""

import pytest

from ...checkpoint_io.ranks import run_ranks

pytestmark = pytest.mark.slow

RANK = """
import torch
import torch.distributed as dist
from perdure.worker_runtime.results.agreement import any_rank_in, greatest
dist.init_process_group("gloo")
rank, cpu = dist.get_rank(), torch.device("cpu")
who = [greatest(numbers[rank], cpu) for numbers in ((0, 2, 1), (1, 0, 1), (0, 0, 0))]
assert [(each.number, each.first, each.last) for each in who] == [(2, 1, 1), (1, 0, 2), (0, 0, 2)], who
assert [any_rank_in(7, rank == 0, cpu, f"lr {rank}"), any_rank_in(8, False, cpu, "lr 1")] == [True, False]
for step, same in ((9 + (rank == 1), ""), (11, "lr 0.1" if rank else "lr 0.25"), (12, "lr 1" if rank == 2 else "")):
    try:
        any_rank_in(step, False, cpu, same)
    except RuntimeError as error:
        print(f"{type(error).__name__}: {error}")
dist.destroy_process_group()
"""


def test_ranks_agree() -> None:
    ranks = run_ranks(3, RANK)
    assert [rank.code for rank in ranks] == [0, 0, 0], ranks
    steps, values, missing = zip(*(rank.stdout.splitlines() for rank in ranks), strict=True)
    for number, text in enumerate(steps):
        assert (
            f"from 9 to 10; this rank is at step {9 + (number == 1)}: all ranks must resume from the same step" in text
        )
    assert values[0].startswith("ValuesDiffer: step 11 has lr 0.25 here, but lr 0.1 on 2 ranks")
    assert missing[2].startswith("ValuesDiffer: step 12 has lr 1 here, but nothing on 2 ranks")
    assert all(text.startswith("PeerResultRejected") for text in (*values[1:], *missing[:2]))
    assert [text.partition(":")[0] for text in steps] == ["PeerResultRejected", "StepsDiffer", "PeerResultRejected"]

"""Which reads of RANK count as the script's own."""

import os

import pytest

from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.training import rank_reads

MEGATRON = """
import os

def get_rank_safe():
    return int(os.environ["RANK"])

def print_rank_0():
    return get_rank_safe() == 0
"""


@pytest.mark.parametrize(
    ("statement", "counts"),
    [
        ("os.environ['RANK']", True),
        ("os.environ.get('RANK', 0)", True),
        ("os.getenv('RANK')", True),
        ("os.getenv('SLURM_PROCID')", True),
        ("get_rank_safe()", True),
        ("print_rank_0()", False),
        ("os.getenv('LOCAL_RANK')", False),
        ("'RANK' in os.environ", False),
        ("os.environ.copy()", False),
        ("os.path.expandvars('$RANK')", False),
    ],
)
def test_only_the_scripts_own_reads_count(monkeypatch, statement, counts):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setattr(rank_reads, "current_round", lambda: None)
    monkeypatch.setattr(rank_reads.RankReads, "has_read", False)
    checkout = {"__name__": "megatron.bridge.utils"}
    exec(compile(MEGATRON, "/home/user/megatron/bridge/utils.py", "exec"), checkout)
    with Patches() as patches:
        monkeypatch.setattr(rank_reads, "PERMANENT", patches)
        rank_reads.watch_rank_reads.__wrapped__()
        exec(compile(statement, "/home/user/train.py", "exec"), checkout | {"__name__": "__main__", "os": os})
    assert rank_reads.RankReads.has_read == counts

"""Compiled code is reused in later rounds where it is valid, and always computes what a new process would."""

import json

import pytest

from perdure.protocol.messages.agent_rank import Entered, Raised, Ready

from ...harness import Rank, trainers

HEAD = """
import json, warnings
warnings.simplefilter("ignore")
from torch._dynamo.utils import counters

def report(**more):
    counts = {"graphs": counters["stats"]["unique_graphs"], "hits": counters["aot_autograd"]["autograd_cache_hit"]}
    print(json.dumps(counts | more), flush=True)
    counters.clear()
    dist.barrier()
    raise ValueError("the round is over")
"""

COMPILE_S = 600.0
SAME = (0, 1)
SWAPPED = (1, 0)


def _run_rounds(source, rounds, env=None):
    """Return the first process's reports. `rounds` lists the ranks of the two processes in each round."""
    ranks = [Rank(HEAD + source, slot=f"n0/{number}", torch=True, env=env) for number in range(2)]
    with trainers(*ranks):
        readies = [rank.expect(Ready) for rank in ranks]
        for index, assigned in enumerate(rounds):
            for rank, assignment in zip(ranks, assigned, strict=True):
                rank.enter(index, assignment, 2, readies[assigned.index(0)].port)
            for rank in ranks:
                assert rank.expect(Entered) == Entered(index)
                fault = rank.expect(Raised, COMPILE_S).fault
                assert fault.peer_error or "the round is over" in fault.message, fault.detail
            readies = [rank.expect(Ready) for rank in ranks]
        outputs = [rank.finish()[1] for rank in ranks]
    return [json.loads(line) for line in outputs[0].splitlines()]


CHANGES = """
from perdure.protocol.host import versions
versions.TESTED_TORCH = (versions.numbers(torch.__version__)[:2],)

@torch.compile(backend="eager", fullgraph=True)
def add_rank(x):
    return x + dist.get_rank()

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    dist.new_group([0, 1] if round.index < 4 else [1])
    if round.index == 5:
        dist.init_device_mesh("cpu", (2,))
    torch._dynamo.config.enable_compiler_collectives = False
    assert add_rank(torch.zeros(())) == round.rank
    torch._dynamo.config.enable_compiler_collectives = round.index == 6
    if round.index == 8:
        torch.__version__ = "2.7.0"
    report()
train()
"""


@pytest.mark.slow
def test_code_is_kept_only_with_the_same_rank_and_groups_without_a_mesh_and_with_a_tested_torch():
    rounds = {
        "the first": (SAME, 1),
        "the same": (SAME, 0),
        "another rank": (SWAPPED, 1),
        "the same again": (SWAPPED, 0),
        "another group": (SWAPPED, 1),
        "a first mesh": (SWAPPED, 0),
        "after a mesh": (SWAPPED, 1),
        "after compiler collectives": (SWAPPED, 1),
        "the same once more": (SWAPPED, 0),
        "an untested torch": (SWAPPED, 1),
    }
    reports = _run_rounds(CHANGES, [assigned for assigned, _ in rounds.values()])
    graphs = {name: report["graphs"] for name, report in zip(rounds, reports, strict=True)}
    assert graphs == {name: expected for name, (_, expected) in rounds.items()}


NEW_CLASS = """
torch._dynamo.config.recompile_limit = 4

@perdure.resilient
def train(round):
    class Local(torch.nn.Module):
        def forward(self, x):
            return x + self.training

    dist.init_process_group("gloo")
    model = Local()
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    for mode in (True, False):
        model.train(mode)
        compiled(torch.ones(2))
    report()
train()
"""


@pytest.mark.slow
def test_the_code_of_earlier_rounds_never_uses_up_the_recompile_limit():
    assert [report["graphs"] for report in _run_rounds(NEW_CLASS, [SAME] * 4)] == [2] * 4


INDUCTOR = """
from torch.distributed.tensor import DTensor, Shard

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    whole = DTensor.from_local(torch.arange(4.0), dist.init_device_mesh("cpu", (2,)), run_check=False)
    shard = torch.compile(lambda x: x.redistribute(placements=[Shard(0)]).to_local() + 1)(whole)
    assert shard.tolist() == [1 + 2 * round.rank, 2 + 2 * round.rank]
    report()
train()
"""


@pytest.mark.release
@pytest.mark.slow
def test_a_rank_finds_its_own_code_in_inductors_disk_cache_whichever_process_has_compiled_it(tmp_path):
    env = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    assert [report["hits"] for report in _run_rounds(INDUCTOR, [SAME, SWAPPED], env)] == [0, 1]

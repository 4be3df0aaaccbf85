"""Compiled code is reused in later rounds where it is valid, and always computes what a new process would."""

import json
from collections import defaultdict

import pytest

from perdure.protocol.messages.agent_rank import Entered, Raised, Ready

from ..harness import Rank, trainers

HEAD = """
import gc, json, warnings, weakref
warnings.simplefilter("ignore")
from torch import nn
from torch._dynamo.utils import counters
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

models = weakref.WeakSet()

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(4, 6)
        self.down = nn.Linear(6, 4)
        models.add(self)

    def forward(self, x):
        return x + self.down(nn.functional.dropout(self.up(x).relu(), 0.1))

class Parallel(Block):
    def forward(self, x):
        return self.down(self.up(x))

def gradient(model):
    x = torch.randn(3, 4, requires_grad=True)
    model(x).square().sum().backward()
    return x.grad

def sharded(mesh):
    blocks = [Block(), Block()]
    for block in blocks:
        block.compile(backend=BACKEND, fullgraph=True)
        fully_shard(block, mesh=mesh)
    return gradient(fully_shard(nn.Sequential(*blocks), mesh=mesh))

def tensor_parallel(mesh):
    model = parallelize_module(Parallel(), mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return gradient(torch.compile(model, backend=BACKEND, fullgraph=True))

def run(function, *sizes, backend="eager"):
    compiled = torch.compile(function, backend=backend, fullgraph=True)
    return torch.cat([compiled(torch.ones(size)) for size in sizes or [2]])

def rank_constant(mesh):
    return run(lambda x: x + dist.get_rank())

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (2,))
    for case in CASES:
        torch.manual_seed(0)
        counters.clear()
        result = case(mesh).tolist()
        counts = {"graphs": counters["stats"]["unique_graphs"], "hits": counters["aot_autograd"]["autograd_cache_hit"]}
        print(json.dumps({"case": case.__name__, "rank": round.rank, "result": result, **counts}), flush=True)
    gc.collect()
    print(json.dumps({"case": "models", "rank": round.rank, "result": len(models)}), flush=True)
    dist.barrier()
    raise ValueError("the round is over")
"""

ALL_KINDS = """
class Scaled(Block):
    def forward(self, x):
        return self.up(x) * self.scale

class Hooked(Block):
    def forward(self, x):
        return self.up(x)

def attribute(mesh):
    block = Scaled()
    block.scale = dist.get_rank() + 2
    block.compile(backend="eager", fullgraph=True)
    return gradient(fully_shard(block, mesh=mesh))

def hook(mesh):
    block = Hooked()
    if dist.get_rank() == 1:
        block.up.register_forward_hook(lambda module, inputs, output: output * 2)
    return gradient(torch.compile(block, backend="eager", fullgraph=True))

def variable(mesh):
    return run(lambda x: x + int(os.getenv("RANK")))

def missing_key(mesh):
    def add(x):
        try:
            return x + offsets[1]
        except KeyError:
            return x - 1

    offsets = {dist.get_rank(): 1}
    return run(add)

class Replicated(Block):
    def forward(self, x):
        return self.up(x)

def replicated(mesh):
    return gradient(torch.compile(nn.parallel.DistributedDataParallel(Replicated()), backend=BACKEND))

def coordinate(mesh):
    return run(lambda x: x + mesh.get_local_rank())

@torch.compiler.assume_constant_result
def read_rank():
    return dist.get_rank()

def assumed(mesh):
    return run(lambda x: x + read_rank())

@torch.compiler.allow_in_graph
def add_rank(x):
    return x + dist.get_rank()

def allowed(mesh):
    return run(lambda x: add_rank(x), backend="aot_eager")

def adding_rank(graph, inputs):
    rank = dist.get_rank()
    return lambda *inputs: [output + rank for output in graph(*inputs)]

def backend(mesh):
    return torch._dynamo.optimize(adding_rank)(lambda x: x + 1)(torch.ones(2))

def custom_pass(mesh):
    with torch._functorch.config.patch(joint_custom_pass=lambda graph, inputs: graph):
        return run(lambda x: x + 1)

def zero_if_dynamic(x):
    return x * torch.fx.experimental.symbolic_shapes.has_static_value(x.shape[0])

def shape_by_rank(mesh):
    return run(lambda x: zero_if_dynamic(x), 2 + dist.get_rank())

def dynamic(mesh):
    return run(lambda x: zero_if_dynamic(x), 2, 3)

def new_class(mesh):
    class Local(nn.Module):
        def forward(self, x):
            return x + self.training

    with torch._dynamo.config.patch(recompile_limit=1):
        return run(Local())

BACKEND = "aot_eager"
CASES = [sharded, tensor_parallel, rank_constant, attribute, hook, variable, coordinate, assumed, allowed, backend]
CASES += [shape_by_rank, dynamic, new_class, missing_key, replicated, custom_pass]
"""

COMPILE_S = 600.0
SEATS = ((0, 1), (0, 1), (1, 0))
"""The ranks of the two processes in each round: the first round, the same ranks, and swapped ranks."""


def _run_rounds(cases, env=None):
    """Return the first process's records by case, after comparing all results with those of the first round."""
    ranks = [Rank(HEAD + cases + "train()", slot=f"n0/{number}", torch=True, env=env) for number in range(2)]
    with trainers(*ranks):
        readies = [rank.expect(Ready) for rank in ranks]
        for index, seats in enumerate(SEATS):
            for rank, seat in zip(ranks, seats, strict=True):
                rank.enter(index, seat, 2, readies[seats.index(0)].port)
            for rank in ranks:
                assert rank.expect(Entered) == Entered(index)
                fault = rank.expect(Raised, COMPILE_S).fault
                assert fault.peer_error or "the round is over" in fault.message, fault.detail
            readies = [rank.expect(Ready) for rank in ranks]
        outputs = [[json.loads(line) for line in rank.finish()[1].splitlines()] for rank in ranks]
    fresh = {}
    by_case = defaultdict(list)
    for rank, records in enumerate(outputs):
        for record in records:
            if record["rank"] == rank:
                fresh.setdefault((record["case"], rank), record["result"])
    for record in outputs[0] + outputs[1]:
        assert record["result"] == fresh[record["case"], record["rank"]], record
    for record in outputs[0]:
        by_case[record["case"]].append(record)
    assert [record["result"] for record in by_case.pop("models")] == [0] * len(SEATS), "compiled code keeps models"
    return by_case


def _counts(by_case, name):
    return {case: tuple(record[name] for record in records) for case, records in by_case.items()}


@pytest.mark.slow
def test_a_graph_is_compiled_again_only_if_it_may_depend_on_what_has_changed():
    assert _counts(_run_rounds(ALL_KINDS), "graphs") == {
        **dict.fromkeys(["sharded", "replicated"], (1, 0, 0)),
        **dict.fromkeys(["rank_constant", "assumed", "allowed", "backend", "custom_pass"], (1, 0, 1)),
        **dict.fromkeys(["attribute", "hook", "missing_key", "shape_by_rank"], (1, 0, 1)),
        **dict.fromkeys(["tensor_parallel", "coordinate", "new_class", "variable"], (1, 1, 1)),
        "dynamic": (2, 2, 2),
    }


WITHOUT_A_NAME = "del torch._dynamo.variables.nn_module.invoke_and_store_as_constant"
WITHOUT_GUARDS = "torch._dynamo.config.skip_guards_on_constant_func_defaults = True"
PLAIN = """
def plain(mesh):
    return run(lambda x: x + 1)

CASES = [plain, rank_constant]
"""


@pytest.mark.slow
@pytest.mark.parametrize("change", [WITHOUT_A_NAME, pytest.param(WITHOUT_GUARDS, marks=pytest.mark.release)])
def test_all_code_is_compiled_again_if_torch_lacks_a_private_name_or_skips_guards(change):
    assert _counts(_run_rounds(change + PLAIN), "graphs") == {"plain": (1, 1, 1), "rank_constant": (1, 1, 1)}


INDUCTOR = """
def plain(mesh):
    torch.compiler.reset()  # as in a new process
    if dist.get_rank() == 0:
        dist.barrier()
    result = gradient(torch.compile(Block(), fullgraph=True))
    if dist.get_rank() == 1:
        dist.barrier()
    return result

def shards(mesh):
    whole = dist.tensor.DTensor.from_local(torch.arange(6.0), mesh, run_check=False)
    return torch.compile(lambda x: x.redistribute(placements=[dist.tensor.Shard(0)]).to_local() + 1)(whole)

BACKEND = "inductor"
CASES = [plain, tensor_parallel, shards]
"""


@pytest.mark.release
@pytest.mark.slow
def test_ranks_share_inductors_disk_cache_only_for_graphs_that_do_not_depend_on_the_rank(tmp_path):
    env = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    by_case = _run_rounds(INDUCTOR, env)
    assert _counts(by_case, "hits") == {"plain": (1, 1, 1), "tensor_parallel": (0, 1, 1), "shards": (0, 1, 1)}

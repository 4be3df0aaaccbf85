"""A new process finds what Inductor has compiled for its rank in torch's caches on disk."""

import shutil
import tempfile

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.skipif(not shutil.which("g++"), reason="Inductor needs g++")]

TRAINER = """
import os
import torch, perdure
from torch._dynamo.utils import compilation_time_metrics as timed, counters
from events_and_flags import append

# These options only save time: no probing of the CPU's vector instructions, and no precompiled header.
OPTIONS = {"cpp.vec_isa_ok": False, "cpp_cache_precompile_headers": False, "compile_threads": 1}

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters())
loss_of = torch.compile(lambda batch: model(batch).relu().sum())
for _ in perdure.steps(1, model=model, optimizer=optimizer):
    with torch._inductor.config.patch(OPTIONS):
        loss_of(torch.ones(2, 4)).backward()
    work = {
        "hits": counters["inductor"]["fxgraph_cache_hit"],
        "misses": counters["inductor"]["fxgraph_cache_miss"],
        "generated": len(timed.get("Scheduler.codegen", ())),
        "built": len(timed.get("compile_file", ())),
    }
    round = perdure.current_round()
    append("compiled", work=work, on=os.environ["PERDURE_NODE"])
    if round.index < 2:
        os.kill(os.getpid(), 9)
    optimizer.step()
"""


def test_neither_a_spare_on_another_node_nor_a_replacement_generates_code(launch):
    """The harness gives all nodes one TORCHINDUCTOR_CACHE_DIR."""
    with tempfile.TemporaryDirectory(prefix="perdure-") as other:
        nodes = {"nodes": ("n0", "n1"), "nproc": 1, "node_env": {"n1": {"TMPDIR": other}}}
        job = launch(TRAINER, head="", active_world_size=1, **nodes)
        assert job.wait_end(300) == 0, job.output()
    cold, spare, replacement = (event.more for event in job.events("compiled"))
    assert spare["on"] != cold["on"]
    assert cold["work"].pop("built") >= 2
    assert cold["work"] == {"hits": 0, "misses": 2, "generated": 2}
    assert spare["work"] == replacement["work"] == {"hits": 2, "misses": 0, "generated": 0, "built": 0}

"""What Inductor has compiled for a rank follows it to other nodes, each of which has its own cache."""

import shutil

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.skipif(not shutil.which("g++"), reason="Inductor needs g++")]

TRAINER = """
import os, threading
import torch, perdure
from torch._dynamo.utils import compilation_time_metrics as timed, counters
from events_and_flags import append

NODE = os.environ["PERDURE_NODE"]
os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.path.join(os.environ["FAULTS_FOLDER"], f"cache-{NODE}")

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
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
    append("compiled", work=work, on=NODE, gradient=model.weight.grad.tolist())
    for thread in threading.enumerate():
        if thread.name == "perdure-code-writer":
            thread.join()
    if perdure.current_round().index == 0 and work["misses"]:
        os.kill(os.getpid(), 9)
    optimizer.step()
"""

CHEAP = {"cpp.vec_isa_ok": False, "cpp_cache_precompile_headers": False, "compile_threads": 1}
"""These options only save time: no probing of the CPU's vector instructions, and no precompiled header."""


def test_neither_a_spare_nor_the_next_attempt_compiles(launch):
    source = TRAINER.replace("OPTIONS", repr(CHEAP))
    job = launch(source, head="", active_world_size=1, nodes=("n0", "n1"), nproc=1)
    assert job.wait_end(300) == 0, job.output()
    cold, spare = (event.more for event in job.events("compiled"))
    assert spare["on"] != cold["on"]
    assert cold["work"].pop("built") >= 2
    assert cold["work"] == {"hits": 0, "misses": 2, "generated": 2}

    later = launch(source, head="", nproc=1, run_dir=job.run_dir)
    assert later.wait_end(300) == 0, later.output()
    for warm in (spare, later.events("compiled")[0].more):
        assert warm["work"] == {"hits": 2, "misses": 0, "generated": 0, "built": 0}
        assert warm["gradient"] == cold["gradient"]
    assert [line["level"] for line in later.log("rank") if str(job.run_dir / "compiled") in line["text"]] == ["debug"]


SCALED = """
@torch.library.custom_op("test::scale", mutates_args=())
def scale(x: torch.Tensor) -> torch.Tensor:
    return x.clone()

FACTOR = float(os.environ["FACTOR"])
scale.register_fake(torch.empty_like)
"""
IN_BACKWARD = "scale.register_autograd(lambda context, gradient: FACTOR * gradient)\n"
IN_LOWERING = """
from torch._inductor import lowering
scale.register_autograd(lambda context, gradient: scale(gradient))
lowering.register_lowering(torch.ops.test.scale)(lambda x: lowering.lowerings[torch.ops.aten.mul](x, FACTOR))
"""


@pytest.mark.parametrize(
    "use",
    [pytest.param(IN_BACKWARD, id="backward"), pytest.param(IN_LOWERING, id="lowering", marks=pytest.mark.release)],
)
def test_a_value_that_torchs_keys_lack_does_not_outlive_its_job(launch, use):
    source = TRAINER.replace("OPTIONS", repr(CHEAP)).replace("os.kill(os.getpid(), 9)", "pass")
    source = source.replace("loss_of = ", SCALED + use + "loss_of = ").replace(
        "model(batch).relu()", "scale(model(batch))"
    )
    first = launch(source, head="", nproc=1, env={"FACTOR": "1"})
    assert first.wait_end(300) == 0, first.output()
    second = launch(source, head="", nproc=1, env={"FACTOR": "3"}, run_dir=first.run_dir)
    assert second.wait_end(300) == 0, second.output()
    assert [job.events("compiled")[0].more["gradient"][0][0] for job in (first, second)] == [2, 6]


RECORDER = """
import os, sys, tempfile, threading
from pathlib import Path
import torch, perdure
from events_and_flags import append

def is_imported():
    return "perdure.worker_runtime.rank.compile_cache" in sys.modules

@perdure.resilient
def train(round):
    was_imported = is_imported()
    cache = tempfile.mkdtemp(dir=os.environ["FAULTS_FOLDER"])
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = cache
    torch.compile(lambda x: x + 1, backend="eager")(torch.ones(1))
    found = [path.suffix for path in Path(cache).rglob("*") if path.is_file()]

    # What a kernel's tuning and a profile of shapes do on a GPU.
    from torch._inductor.compile_worker import subproc_pool
    from torch._inductor.runtime.autotune_cache import AutotuneCache
    from torch.compiler._cache import CacheArtifactManager
    from types import SimpleNamespace
    tuning = AutotuneCache.create({}, f"{cache}/ab/kernel.py", "configs")
    warps = (tuning._read() or {}).get("num_warps")
    tuning.save(SimpleNamespace(kwargs={}, num_warps=4, num_stages=1), 0)
    CacheArtifactManager.record_artifact("pgo", "shapes", b"profile")
    tag = subproc_pool.python_subprocess_env().get("TORCH_COMPILE_CACHE_KEY_TAG")
    append("seen", imported=[was_imported, is_imported()], found=found, warps=warps, tag=tag)
    for thread in threading.enumerate():
        if thread.name == "perdure-code-writer":
            thread.join()
    if round.index == 0:
        os.kill(os.getpid(), 9)

train()
"""


def run_recorder(launch, **options):
    job = launch(RECORDER, head="", nproc=1, **options)
    assert job.wait_end(120) == 0, job.output()
    return job, job.events("seen")[-1].more


def test_the_tuning_follows_a_resilient_function_but_no_profile_of_shapes(launch):
    _, seen = run_recorder(launch)
    assert seen == {"imported": [False, True], "found": [".best_config"], "warps": 4, "tag": " rank 0 of 1"}


def test_the_setting_turns_it_off(launch):
    job, seen = run_recorder(launch, copy_compiled_code=False)
    assert seen == {"imported": [False, False], "found": [], "warps": None, "tag": None}
    assert not (job.run_dir / "compiled").exists()


@pytest.mark.release
def test_nothing_is_copied_if_the_user_disables_the_caches(launch):
    source = RECORDER.replace("\ntrain()", "\ntorch.compiler.config.force_disable_caches = True\ntrain()")
    job = launch(source, head="", nproc=1)
    assert job.wait_end(120) == 0, job.output()
    assert not (job.run_dir / "compiled").exists()


@pytest.mark.release
@pytest.mark.switches_off
@pytest.mark.parametrize("method", ["entries", "add", "__init__"])
def test_a_bug_only_switches_the_part_off(launch, method):
    bug = f"from perdure.worker_runtime.rank.compile_cache.store import Store\nStore.{method} = None\n"
    job = launch(bug + RECORDER, head="", nproc=1)
    assert job.wait_end(120) == 0, job.output()
    assert [line["part"] for line in job.log("switched_off")] == ["compiled_code"]

"""`BucketLayout`: on three ranks, the first step after a restore rounds as in an undisturbed run."""

import sys

import pytest

from ....warm import run_warm

SOURCE = """
import copy, os, sys, types
import torch, torch.distributed as dist, perdure
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

children = []
for rank in (1, 2, 0):
    if not rank or not (child := os.fork()):
        break
    children.append(child)
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=3)

class SparseBias(torch.nn.Embedding):
    def forward(self, inputs):
        return inputs + super().forward(torch.tensor([rank]))

def build(hook, options):
    torch.manual_seed(0)
    inner = torch.nn.Sequential(*(torch.nn.Linear(31, 31) for _ in range(4)))
    if "static_graph" in options:
        inner[1].unused = torch.nn.Linear(17, 17)
    if options is SPARSE:
        inner.insert(2, SparseBias(3, 31, sparse=True))
    model = DistributedDataParallel(inner, **options)
    hook(model)
    torch.manual_seed(rank)
    return model, perdure.exact_state(models=[model])["perdure"]["buckets"]["models/0"]

def step(model, number):
    model.zero_grad()
    model(torch.randn(5, 31, generator=torch.Generator().manual_seed(3 * number + rank))).square().sum().backward()
    return torch.cat([each.grad.to_dense().flatten() for each in model.parameters() if each.grad is not None]).tolist()

none = lambda model: None
SPARSE = {"bucket_cap_mb": 0.01}
CASES = {
    "sparse": (none, SPARSE, 1),
    "default": (none, {}, 1),
    "small buckets": (none, {"bucket_cap_mb": 0.006, "gradient_as_bucket_view": True}, 2),
    "hook": (lambda model: model.register_comm_hook(None, fp16_compress_hook), {}, 1),
    "built-in hook": (lambda model: model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS), {}, 1),
    "static": (none, {"static_graph": True}, 2),
    "static, first step": (none, {"static_graph": True, "gradient_as_bucket_view": True}, 1),
    "unused": (none, {"find_unused_parameters": True}, 1),
}
for name, (hook, options, saved_at) in CASES.items():
    model, _ = build(hook, options)
    expected = [step(model, number) for number in range(5)][saved_at:]
    model, layout = build(hook, options)
    for number in range(saved_at):
        step(model, number)
    saved = layout.state_dict()
    results = []
    for restores in (True, False):
        model, layout = build(hook, options)
        if restores:
            layout.load_state_dict(saved)
        results.append([step(model, number) for number in range(saved_at, 5)] == expected)
    for number in range(saved_at, 5):
        model, layout = build(hook, options)
        layout.load_state_dict(saved)
        assert step(model, number) == expected[number - saved_at], (name, number)
        saved = layout.state_dict()
    if not rank:
        print(name, *results, flush=True)

def build_as(form):
    torch.manual_seed(0)
    inner = torch.nn.Sequential(*(torch.nn.Linear(31, 31) for _ in range(4)))
    def wrap():
        model = DistributedDataParallel(inner)
        model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)
        return model
    model = None if form == "wrapped later" else wrap()
    state = perdure.exact_state(model=types.SimpleNamespace(net=model) if form == "in an object" else inner)
    return state["perdure"]["buckets"], lambda: model or wrap()

for form in ("unwrapped", "in an object", "wrapped later"):
    buckets, wrap = build_as(form)
    model = wrap()
    for number in range(3):
        step(model, number)
    saved, expected = copy.deepcopy(buckets.state_dict()), [step(model, number) for number in (3, 4)]
    buckets, wrap = build_as(form)
    buckets.load_state_dict(saved)
    model = wrap()
    assert [step(model, number) for number in (3, 4)] == expected, form

model, layout = build(none, {})
step(model, 0), step(model, 1)
with torch.autograd.profiler.profile(profile_memory=True, use_kineto=False) as profile:
    assert layout.state_dict()["order"]
assert not any(each.cpu_memory_usage > 0 for each in profile.function_events), "no copy of the gradients"
dist.barrier()
os._exit(any(os.waitpid(child, 0)[1] for child in children if not rank))
"""


@pytest.mark.slow
def test_a_restored_layout_gives_the_same_gradients(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    done = run_warm([sys.executable, "-c", SOURCE, tmp_path / "store"])
    assert done.returncode == 0, done.stderr
    rebuilt = ("sparse", "default", "small buckets", "hook", "built-in hook", "static", "static, first step")
    assert done.stdout.splitlines() == [*(f"{name} True False" for name in rebuilt), "unused True True"]

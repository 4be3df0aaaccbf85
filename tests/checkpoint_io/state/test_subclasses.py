"""Tensor subclasses that wrap other tensors come back bit for bit, also inside DTensors."""

import pytest

from ..ranks import run_ranks

SOURCE = """
import os, sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torchao import optim
from torchao.float8 import Float8LinearConfig, convert_to_float8_training
from perdure import StateMismatch, checkpoint_io
from perdure.checkpoint_io.state.comparing import same_bits

torch.compile = lambda function, **options: function
if rank := int(not os.fork()):
    sys.stdout = open(os.devnull, "w")
root = sys.argv[1]
dist.init_process_group("gloo", f"file://{root}/store", rank=rank, world_size=2)

def build(kind, sharded, seed, dtype=torch.float32):
    torch.manual_seed(seed)
    # Only rank 0's shard of the second weight has a size that torchao quantizes.
    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.Linear(128, 63)).to(dtype)
    if kind is torch.optim.AdamW:
        config = Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
        convert_to_float8_training(model, config=config, module_filter_fn=lambda _, name: name == "0")
    model = fully_shard(model) if sharded else model
    return {"model": model, "optimizer": kind(model.parameters())}

def learn(state):
    torch.manual_seed(7)
    for _ in range(2):
        for each in state["model"].parameters():
            each.grad = each.detach().sin()
        state["optimizer"].step()
    return list(state["model"].parameters())

for kind in (optim.AdamW8bit, optim.AdamW4bit, optim.AdamWFp8, torch.optim.AdamW):
    for sharded, dtype in ((False, torch.bfloat16), (True, torch.float32)):
        old, new, used = (build(kind, sharded, seed, dtype) for seed in range(3))
        learn(old), learn(used)
        checkpoint_io.save(old, checkpoint_id=(path := f"{root}/{kind.__name__}-{sharded}"))
        wanted = learn(old)
        for state in (new, used):
            checkpoint_io.load(path, state)
            assert all(map(same_bits, learn(state), wanted)), (kind, sharded)

checkpoint_io.load(path, new)
plain = build(optim.AdamW8bit, False, 5)
checkpoint_io.load(path, {"model": plain["model"]})
assert same_bits(plain["model"][0].weight.chunk(2)[rank], new["model"][0].weight), "float8 weights are resharded"
try:
    checkpoint_io.load(f"{root}/AdamW8bit-True", plain)
except StateMismatch as error:
    print(error, flush=True)
dist.barrier()
checkpoint_io.api.drop_in.close()
os._exit(0 if rank else bool(os.wait()[1]))
"""


@pytest.mark.slow
def test_quantized_optimizers_and_float8_weights_resume_exactly(tmp_path):
    (ended,) = run_ranks(1, SOURCE, str(tmp_path))  # forks the second rank after the slow imports
    assert ended.code == 0, ended.stderr
    assert "OptimState8bit, which cannot be resharded" in ended.stdout

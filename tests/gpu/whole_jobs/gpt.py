"""An ordinary GPT and its step, with bf16 autocast, dropout, fused attention and fused AdamW."""

import torch
import torch.distributed as dist
from gpu_kit import own_gpu
from job_kit import OPTIONS, VOCABULARY, emit, inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

HEAD_WIDTH = 64
STATE_BYTES = 12
"""For each parameter: its value and Adam's two moments."""


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.projection = nn.Linear(width, width)
        expansion = nn.Linear(width, 4 * width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), expansion, nn.GELU(), nn.Linear(4 * width, width), nn.Dropout(0.1)
        )

    def forward(self, x):
        heads = self.qkv(self.attention_norm(x)).unflatten(-1, (3, -1, HEAD_WIDTH))
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class AtomicMean(nn.Module):
    """Adds the mean over the positions. A GPU sums it in another order each time, as it does the outputs of experts."""

    def forward(self, x):
        positions = torch.zeros(x.shape[1], dtype=torch.long, device=x.device)
        return x + torch.zeros_like(x[:, :1]).index_add(1, positions, x) / len(positions)


def build_model():
    blocks = [Block(OPTIONS.width) for _ in range(OPTIONS.layers)]
    if OPTIONS.compile == "blocks":
        for block in blocks:
            block.compile()
    if OPTIONS.has_atomics:
        blocks.insert(1, AtomicMean())
    head = nn.Sequential(nn.LayerNorm(OPTIONS.width), nn.Linear(OPTIONS.width, VOCABULARY))
    return nn.Sequential(nn.Embedding(VOCABULARY, OPTIONS.width), *blocks, head)


def build_dataset():
    shape = (2 * OPTIONS.steps * OPTIONS.batch, OPTIONS.sequence + 1)
    return TensorDataset(torch.randint(VOCABULARY, shape, generator=torch.Generator().manual_seed(0)))


def compute_loss(model, tokens):
    return functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def set_up():
    """Return the loader, the model and the optimizer."""
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    torch.manual_seed(0)
    dataset = build_dataset()
    sampler = DistributedSampler(dataset)
    loader = DataLoader(dataset, OPTIONS.batch, sampler=sampler, num_workers=OPTIONS.workers, pin_memory=True)
    with device:
        model = build_model()
    if OPTIONS.parallelism == "fsdp2":
        for part in (*model, model):
            fully_shard(part)
    if OPTIONS.parallelism == "ddp":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    if OPTIONS.compile == "graphs":
        model = torch.compile(model, mode="reduce-overhead")
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    torch.cuda.synchronize()
    emit("built", state_bytes=STATE_BYTES * sum(each.numel() for each in model.parameters()))
    return loader, model, optimizer


def train_step(step, batch, model, optimizer):
    emit("begins", step=step)
    inject_fault(step)
    optimizer.zero_grad()
    with torch.autocast("cuda", torch.bfloat16):
        loss = compute_loss(model, batch[0].cuda(non_blocking=True))
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    if step % OPTIONS.log_interval == 0:
        emit("step", step=step, loss=loss.item())

"""Measure how much other kernels change the losses of the two steps that a resume compares.

A small transformer is trained on the bytes of a source file. From that checkpoint, each trial runs two steps twice. The
second run has another attention kernel, and splits the sum of each matrix product into rounded parts, as a GPU's
split-K kernels may. In a mixture of experts, such a rounding can also send a token to another expert.
"""

import argparse
import copy
from pathlib import Path

import torch
from harness import Row, argument_parser, parse_options, report
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

WIDTH = 64
HEADS = 4
LAYERS = 4
LENGTH = 64
TEXT = torch.tensor(list(Path(argparse.__file__).read_bytes()))


class Projection(nn.Linear):
    """A linear layer that sums in float32, and rounds each of its `parts` partial sums to the type of its input."""

    parts = 1

    def forward(self, input: Tensor) -> Tensor:
        weight = self.weight.to(input.dtype)
        pairs = zip(input.chunk(self.parts, -1), weight.chunk(self.parts, -1), strict=True)
        sums = [(left.float() @ right.float().T).to(input.dtype) for left, right in pairs]
        return torch.stack(sums).sum(0)


class Block(nn.Module):
    def __init__(self, experts: int) -> None:
        super().__init__()
        self.attention_in = Projection(WIDTH, 3 * WIDTH)
        self.attention_out = Projection(WIDTH, WIDTH)
        self.router = Projection(WIDTH, experts)
        self.experts = nn.ModuleList(
            nn.Sequential(Projection(WIDTH, 2 * WIDTH), nn.GELU(), Projection(2 * WIDTH, WIDTH)) for _ in range(experts)
        )

    def forward(self, hidden: Tensor) -> Tensor:
        heads = self.attention_in(normalized(hidden)).view(-1, LENGTH, 3, HEADS, WIDTH // HEADS)
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.attention_out(attended.transpose(1, 2).reshape(-1, WIDTH))

        tokens = normalized(hidden)
        scores, chosen = self.router(tokens).topk(min(2, len(self.experts)))
        shares = scores.softmax(-1)
        for number, expert in enumerate(self.experts):
            rows, places = torch.where(chosen == number)
            hidden = hidden.index_add(0, rows, expert(tokens[rows]) * shares[rows, places, None])
        return hidden


class Model(nn.Module):
    def __init__(self, experts: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        self.blocks = nn.Sequential(*(Block(experts) for _ in range(LAYERS)))
        self.head = Projection(WIDTH, 256)
        self.optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3, fused=True)

    def step(self, batch: Tensor, dtype: torch.dtype) -> float:
        hidden = self.blocks(self.embedding(batch[:, :-1].flatten()).to(dtype))
        loss = functional.cross_entropy(self.head(normalized(hidden)).float(), batch[:, 1:].flatten())
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return loss.item()


def normalized(hidden: Tensor) -> Tensor:
    return functional.layer_norm(hidden, (WIDTH,))


def draw_batch(tokens: int) -> Tensor:
    starts = torch.randint(len(TEXT) - LENGTH, (tokens // LENGTH, 1))
    return TEXT[starts + torch.arange(LENGTH + 1)]


def losses(checkpoint: Model, batches: list[Tensor], dtype: torch.dtype, kernel: SDPBackend, parts: int) -> Tensor:
    model = copy.deepcopy(checkpoint)
    for module in model.modules():
        if isinstance(module, Projection):
            module.parts = parts
    with sdpa_kernel(kernel):
        return torch.tensor([model.step(batch, dtype) for batch in batches], dtype=torch.float64)


def relative_difference(checkpoint: Model, dtype: torch.dtype, tokens: int) -> float:
    """Return the larger difference of two consecutive steps."""
    batches = [draw_batch(tokens), draw_batch(tokens)]
    first = losses(checkpoint, batches, dtype, SDPBackend.FLASH_ATTENTION, parts=1)
    second = losses(checkpoint, batches, dtype, SDPBackend.MATH, parts=2)
    return (second / first - 1).abs().max().item()


def main() -> None:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--runs", type=int, default=20, help="the trials of each case")
    parser.add_argument("--steps", type=int, default=150, help="the steps before the checkpoint")
    parser.add_argument("--experts", type=int, default=8, help="the experts of each layer; 1 gives a dense model")
    options = parse_options(parser, runs=2, steps=5)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    checkpoint = Model(options.experts)
    for _ in range(options.steps):
        checkpoint.step(draw_batch(256), torch.float32)
    rows: list[Row] = []
    for dtype, tokens in ((torch.float32, 64), (torch.bfloat16, 64), (torch.bfloat16, 1024)):
        found = [1e6 * relative_difference(checkpoint, dtype, tokens) for _ in range(options.runs)]
        rows.append(Row(f"{dtype}, {tokens} tokens", "difference of the loss", "ppm", found, [], ""))
    report("tolerance", rows, options.json)


if __name__ == "__main__":
    main()

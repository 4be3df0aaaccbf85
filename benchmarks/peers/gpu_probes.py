"""Two costs that a job with one rank does not show, for `gpu.py`.

The vote: with several ranks, perdure runs a small collective before each update, and waits for its result. Here that
code runs on a group of one rank, so the figure has the wait for the GPU, but not the network's latency.

The copy engine: while a checkpoint is copied to the host, a step's `.item()` may wait for that whole copy. The steps
here have 48 layers of matrix products. With reads, each layer ends in `.item()`, as a layer of experts does. A *queued*
copy is perdure's: all pieces on one side stream, back to back. A *yielding* one has a tiny kernel after each piece.
"""

import itertools
import statistics
import time
from unittest import mock

import torch
from gpt import set_up, train_step
from job_kit import IS_SIMULATED, OPTIONS, begin, emit

from perdure.worker_runtime.rank.vote.vote import Ballot, Vote
from perdure.worker_runtime.results import agreement

PIECE_BYTES = 32 << 20
LAYERS = 48
PRODUCTS = 4
REPEATS = 3


def timed(work):
    torch.cuda.synchronize()
    began = time.perf_counter()
    work()
    torch.cuda.synchronize()
    return time.perf_counter() - began


class CopyEngine:
    def __init__(self, nbytes):
        self._sources = torch.empty(nbytes, dtype=torch.uint8, device="cuda").split(PIECE_BYTES)
        self._targets = torch.empty(nbytes, dtype=torch.uint8, pin_memory=True).split(PIECE_BYTES)
        self._stream = torch.cuda.Stream()
        self._counter = torch.zeros(1, device="cuda")
        width = 8 if IS_SIMULATED else 8192
        self._matrix = torch.randn(width, width, device="cuda", dtype=torch.bfloat16)

    def queued(self):
        with torch.cuda.stream(self._stream):
            torch._foreach_copy_(self._targets, self._sources, non_blocking=True)

    def yielding(self):
        with torch.cuda.stream(self._stream):
            for target, source in zip(self._targets, self._sources, strict=True):
                target.copy_(source, non_blocking=True)
                self._counter.add_(1)

    def step_s(self, copy, *, reads):
        def step():
            copy()
            for _ in range(LAYERS):
                for _ in range(PRODUCTS):
                    product = self._matrix @ self._matrix
                if reads:
                    product[0, 0].item()

        return statistics.median(timed(step) for _ in range(REPEATS))

    def figures(self):
        figures = {"transfer_s": min(timed(self.queued) for _ in range(REPEATS))}
        for name, reads in (("without_reads", False), ("with_reads", True)):
            figures[f"step_{name}_s"] = alone_s = self.step_s(lambda: None, reads=reads)
            for copy in (self.queued, self.yielding):
                figures[f"{copy.__name__}_copy_{name}_s"] = self.step_s(copy, reads=reads) - alone_s
        return figures


def vote_s(loader, model, optimizer, steps):
    """Return what the vote adds to a step. Blocks of steps with and without it take turns."""
    device = torch.device("cuda", 0)
    batches = iter(loader)

    def train(block):
        for step in block:
            train_step(step, next(batches), model, optimizer)

    def two_ranks():
        return 0, 2

    def vote(*arguments):
        Vote().hold(Ballot(0), device)

    differences = []
    blocks = itertools.batched(steps, OPTIONS.log_interval)
    for without, voting in zip(blocks, blocks, strict=False):
        without_s = timed(lambda block=without: train(block))
        with mock.patch.object(agreement, "place", two_ranks), optimizer.register_step_pre_hook(vote):
            differences.append(timed(lambda block=voting: train(block)) - without_s)
    return statistics.median(differences) / OPTIONS.log_interval


if __name__ == "__main__":
    begin()
    last_step = OPTIONS.steps // 2  # the benchmark ends the job there
    figures = CopyEngine(OPTIONS.blocks["copy"]["bytes"]).figures()
    figures["vote_s"] = vote_s(*set_up(), range(1, last_step - OPTIONS.log_interval + 1))
    emit("probes", figures=figures)
    emit("step", step=last_step)

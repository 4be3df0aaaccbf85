"""tiny_bridge.py with an external loader, whose batches have an attention mask as their largest tensor.

loader: "generator" starts over after a resume, and "positioned" skips the consumed samples. "gpu" is like the latter,
    with all tensors on the GPU. "short" starts over, and ends after three batches.
    "manual" is the example of docs/megatron.md.

With a block `validation`, the job also has a validation loader that starts over, and reports that loader's batches.
"""

import itertools
import json
import os
import sys
from dataclasses import dataclass

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import manual, tiny_bridge

# isort: split
import torch
from megatron.bridge.data.base import DatasetProvider

LENGTH = 16
VALIDATION = 2000
"""The number of the first validation sample."""
ManualsPosition, ManualsLoader = manual.loader_example()
usual_configuration = tiny_bridge.configuration
usual_step = tiny_bridge.forward_step


def batch_of(numbers):
    text = torch.stack([torch.randint(40, (LENGTH + 1,), generator=torch.Generator().manual_seed(n)) for n in numbers])
    return {
        "tokens": text[:, :-1].clone(),
        "labels": text[:, 1:].clone(),
        "loss_mask": torch.ones(len(text), LENGTH),
        "position_ids": torch.arange(LENGTH).repeat(len(text), 1),
        "attention_mask": torch.ones(len(text), 1, LENGTH, LENGTH).tril() < 0.5,
        "process": torch.full((len(text),), os.getpid()),
    }


def stream(loader, consumed, offset=0):
    """Yield microbatches of two samples, for a job with one replica."""
    for first in itertools.count(0 if loader == "generator" else consumed, 2):
        batch = batch_of([offset + first, offset + first + 1])
        yield {name: each.cuda() for name, each in batch.items()} if loader == "gpu" else batch


@dataclass(kw_only=True)
class Provider(DatasetProvider):
    loader: str
    chunks: int | None
    seq_length: int = LENGTH
    skip_getting_attention_mask_from_dataset: bool = False

    def build_datasets(self, context):
        if self.loader == "short":
            return itertools.islice(stream("generator", 0), 3), None, None
        if self.loader == "manual":
            replicas = context.pg_collection.dp
            return ManualsLoader(batch_of, 2, replicas.rank(), replicas.size()), None, None
        if self.chunks:
            return [self.stream() for _ in range(self.chunks)], stream("generator", 0, VALIDATION), None
        return self.stream(), stream("generator", 0, VALIDATION), None

    def stream(self):
        yield from stream(self.loader, Position.consumed)


class Position(tiny_bridge.Callback):
    consumed = 0

    def on_train_start(self, context):
        Position.consumed = context.state.train_state.consumed_train_samples


def configuration(blocks):
    config = usual_configuration(blocks)
    chunks = config.model.virtual_pipeline_model_parallel_size
    config.dataset = Provider(
        loader=loader, chunks=chunks, dataloader_type="external", num_workers=0, persistent_workers=False
    )
    config.train.micro_batch_size = 2
    if "validation" not in blocks:
        config.validation.eval_iters = 0
    return config


def forward_step(state, data_iterator, model):
    if not model.training:
        batch = next(data_iterator)
        tiny_bridge.report_batch(state.train_state.step, batch)
        return usual_step(state, iter([batch]), model)
    assert hasattr(data_iterator, "iterable")
    return usual_step(state, data_iterator, model)


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    loader = options.pop("loader")
    tiny_bridge.configuration = configuration
    tiny_bridge.forward_step = forward_step
    tiny_bridge.main(options, [Position(), ManualsPosition()])

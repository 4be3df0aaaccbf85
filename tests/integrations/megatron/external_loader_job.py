"""tiny_bridge.py with an external loader, whose batches have an attention mask as their largest tensor.

loader: "generator" starts over after a resume, and "positioned" skips the consumed samples. "gpu" is like the latter,
    with all tensors on the GPU. "energon" is the real Energon, from the builder of the installed Bridge.
    "manual" is the example of docs/megatron.md.
"""

import io
import itertools
import json
import os
import sys
import tarfile
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import bridge_imports, manual, tiny_bridge

# isort: split
import torch
from megatron.bridge.data.base import DatasetProvider

LENGTH = 16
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


def stream(loader, consumed):
    """Yield microbatches of two samples, for a job with one replica."""
    for first in itertools.count(0 if loader == "generator" else consumed, 2):
        batch = batch_of([first, first + 1])
        yield {name: each.cuda() for name, each in batch.items()} if loader == "gpu" else batch


def write_samples(folder):
    from megatron.energon.flavors.webdataset.base_webdataset import BaseWebdatasetFactory

    folder.mkdir()
    with tarfile.open(folder / "0.tar", "w") as archive:
        for number in map(str, range(400)):
            member = tarfile.TarInfo(f"{number}.txt")
            member.size = len(number)
            archive.addfile(member, io.BytesIO(number.encode()))
    BaseWebdatasetFactory.prepare_dataset(folder, ["0.tar"], split_parts_patterns=[("train", ".*")], workers=1)
    kind = "sample_type: {__module__: megatron.energon, __class__: TextSample}\nfield_map: {text: txt}\n"
    (folder / ".nv-meta/dataset.yaml").write_text(kind)


def energon_loaders(context):
    """Call Bridge's builder, with a task encoder for text."""
    sys.path.append(str(Path(sys.prefix).parent / "packages/cuda/bridge-requirements"))
    for name in [name for name in sys.modules if name.startswith("megatron.bridge.data.energon")]:
        del sys.modules[name]  # these have seen a stand-in for Energon
    energon = import_module("megatron.energon")
    bridge_imports.enter_package("megatron.bridge.data.energon")
    modules = import_module("megatron.bridge.data.energon.base_energon_datamodule")
    builder = import_module("megatron.bridge.data.builders.energon")

    class Encoder(energon.TaskEncoder):
        @energon.stateless
        def batch(self, samples):
            return batch_of([int(sample.text) for sample in samples])

    builder.EnergonMultiModalDataModule = modules.EnergonMultiModalDataModule
    builder.build_energon_task_encoder = lambda config: Encoder()
    folder = Path("samples").absolute()
    if not folder.exists():
        write_samples(folder)
    config = SimpleNamespace(
        validate=lambda: None, path=str(folder), do_validation=False, seq_length=LENGTH, micro_batch_size=2,
        num_workers=2, num_val_workers=0, pin_memory=False, shuffle_buffer_size=20, max_samples_per_sequence=None,
        packing_buffer_size=None, dataset_kwargs={},
    )  # fmt: skip
    return builder.EnergonDatasetBuilder(config).build(context)


@dataclass(kw_only=True)
class Provider(DatasetProvider):
    loader: str
    chunks: int | None
    seq_length: int = LENGTH
    skip_getting_attention_mask_from_dataset: bool = False

    def build_datasets(self, context):
        if self.loader == "energon":
            return energon_loaders(context)
        if self.loader == "manual":
            replicas = context.pg_collection.dp
            return ManualsLoader(batch_of, 2, replicas.rank(), replicas.size()), None, None
        if self.chunks:
            return [self.stream() for _ in range(self.chunks)], None, None
        return self.stream(), None, None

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
    config.validation.eval_iters = 0
    return config


def forward_step(state, data_iterator, model):
    assert hasattr(data_iterator, "iterable")
    return usual_step(state, data_iterator, model)


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    loader = options.pop("loader")
    tiny_bridge.configuration = configuration
    tiny_bridge.forward_step = forward_step
    tiny_bridge.main(options, [Position(), ManualsPosition()])

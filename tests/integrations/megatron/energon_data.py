"""The real Energon in place of its stand-in, with a data set of text and its encoder. Import bridge_imports.py first.

The script's option `energon` is the directory with Energon and its dependencies.
"""

import dataclasses
import io
import json
import os
import shutil
import sys
import tarfile
from importlib import import_module
from pathlib import Path

sys.path.append(json.loads(sys.argv[1])["energon"])  # last, because Bridge must not find its other dependencies first
for module in [name for name in sys.modules if name.startswith("megatron.bridge.data.energon")]:
    del sys.modules[module]  # these have seen a stand-in for Energon
import_module("perdure.tests.integrations.megatron.bridge_imports").enter_package("megatron.bridge.data.energon")

import torch  # noqa: E402
from megatron.energon import TaskEncoder, stateless  # noqa: E402
from megatron.energon.flavors.webdataset.base_webdataset import BaseWebdatasetFactory  # noqa: E402

bridges = import_module("megatron.bridge.data.energon.base_energon_datamodule")
LENGTH = 16


def shards(count=6, samples=600):
    """Return a data set in which each sample is its own number. Several ranks may write it at once."""
    if not os.path.exists("shards"):
        own = Path(f"shards{os.getpid()}").absolute()
        own.mkdir()
        names = [f"{shard}.tar" for shard in range(count)]
        for shard, name in enumerate(names):
            with tarfile.open(own / name, "w") as archive:
                for number in range(shard, samples, count):
                    member = tarfile.TarInfo(f"{number}.txt")
                    member.size = len(str(number))
                    archive.addfile(member, io.BytesIO(str(number).encode()))
        BaseWebdatasetFactory.prepare_dataset(own, names, split_parts_patterns=[("train", ".*")], workers=1)
        kind = "sample_type: {__module__: megatron.energon, __class__: TextSample}\nfield_map: {text: txt}\n"
        (own / ".nv-meta/dataset.yaml").write_text(kind)
        try:
            own.rename("shards")
        except OSError:
            shutil.rmtree(own)
    return os.path.abspath("shards")


def tokens_of(pack):
    draws = [torch.Generator().manual_seed(int(number)) for number in pack.text.split()]
    return torch.cat([torch.randint(255, (LENGTH // len(draws) + 1,), generator=each) for each in draws])[: LENGTH + 1]


class Encoder(TaskEncoder):
    @stateless
    def encode_sample(self, sample):
        return sample

    def select_samples_to_pack(self, samples):
        ordered = sorted(samples, key=lambda sample: sample.text)
        return [ordered[first : first + 2] for first in range(0, len(ordered), 2)]

    @stateless
    def pack_selected_samples(self, samples):
        return dataclasses.replace(samples[0], text=" ".join(sample.text for sample in samples))

    @stateless
    def batch(self, packs):
        text = torch.stack([tokens_of(pack) for pack in packs])
        return {
            "tokens": text[:, :-1].clone(),
            "labels": text[:, 1:].clone(),
            "loss_mask": torch.ones(len(text), LENGTH),
            "position_ids": torch.arange(LENGTH).repeat(len(text), 1),
            "attention_mask": ~torch.ones(len(text), 1, LENGTH, LENGTH).tril().bool(),
        }

"""tiny_bridge.py with Bridge's packing of each global batch, and a forward step that needs no kernels for THD."""

import json
import sys
from dataclasses import dataclass
from functools import partial

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.data.base import DatasetProvider
from megatron.bridge.training.losses import masked_next_token_loss
from megatron.core.transformer import transformer_config

usual_recipe = tiny_bridge.recipe


class Documents(torch.utils.data.Dataset):
    collate_fn = staticmethod(list)

    def __len__(self):
        return 400

    def __getitem__(self, row):
        length = 6 + 2 * (row % 4)
        text = torch.randint(200, (length + 1,))  # a rerun must leave the global generator as one run does
        sample = {"tokens": text[:-1], "labels": text[1:], "loss_mask": torch.ones(length)}
        sample["position_ids"] = torch.arange(length)
        for name in ("original_seq_len", "padded_seq_len"):
            sample[name] = torch.tensor([length], dtype=torch.int32)
        return sample


@dataclass(kw_only=True)
class Provider(DatasetProvider):
    seq_length: int = 16
    yields_unpacked_samples: bool = True
    enable_global_batch_packing: bool = True

    def build_datasets(self, context):
        return Documents(), None, None


def recipe():
    config = usual_recipe()
    config.dataset = Provider(dataloader_type="single", num_workers=0, pin_memory=False, persistent_workers=False)
    config.model.calculate_per_token_loss = True
    config.model.max_seqlen_per_dp_cp_rank = 16
    config.ddp.average_in_collective = False
    config.train.micro_batch_size = 1
    config.validation.eval_iters = 0
    return config


def forward_step(state, data_iterator, model):
    batch = next(data_iterator)
    tokens, positions, labels = (batch.pop(name).view(1, -1).long() for name in ("tokens", "position_ids", "labels"))
    mask = torch.ones(1, 1, tokens.numel(), tokens.numel()).tril() < 0.5
    losses = model(tokens, positions, mask.cuda(), labels=labels)
    return losses, partial(masked_next_token_loss, batch["loss_mask"].view(1, -1))


if __name__ == "__main__":
    transformer_config.is_te_min_version = lambda *args, **kwargs: True
    tiny_bridge.recipe = recipe
    tiny_bridge.forward_step = forward_step
    tiny_bridge.main(json.loads(sys.argv[1]))

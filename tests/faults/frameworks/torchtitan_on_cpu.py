"""Lets torchtitan, which knows only accelerators, train a tiny Llama on CPUs. Import this before torchtitan."""

import collections
import dataclasses
import json
import os
import random
import sys
import types
from pathlib import Path
from unittest import mock

os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1")

import datasets
import tokenizers
import torch
import torch._dynamo
import torch.distributed.fsdp

sys.modules["torchtitan.models.moe.kernels"] = mock.MagicMock()  # imports triton
with mock.patch("torch._utils._get_available_device_type", return_value="cpu"):
    import torchtitan.tools.utils

torch.cpu.get_device_name = lambda device=None: "cpu"
torch.cpu.get_device_properties = lambda device=None: types.SimpleNamespace(total_memory=2**30)
torch.cpu.memory_stats = lambda device=None: collections.defaultdict(int)
torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda: None
_barrier = torch.distributed.barrier
torch.distributed.barrier = lambda *args, device_ids=None, **kwargs: _barrier(*args, **kwargs)
torch.distributed.fsdp.FSDPModule.set_gradient_divide_factor = lambda self, factor: None  # gloo has no PREMUL_SUM
torchtitan.tools.utils.get_peak_flops = lambda name: 1e12  # runs lspci

from torchtitan.config import ConfigManager  # noqa: E402
from torchtitan.hf_datasets import DatasetConfig, text_datasets  # noqa: E402
from torchtitan.models.llama3 import llama3_args  # noqa: E402

WORDS = [f"w{number}" for number in range(60)]


def configure(*arguments, width=16, layers=2):
    """Register a model and a dataset, write a tokenizer, and make torchtitan use them and `arguments`."""
    size = {"dim": width, "n_layers": layers, "n_heads": 2, "vocab_size": 64, "multiple_of": 16}
    llama3_args["tiny"] = dataclasses.replace(llama3_args["debugmodel"], **size)
    words = random.Random(0)
    texts = [" ".join(words.choices(WORDS, k=words.randint(5, 30))) for _ in range(40)]
    rows = datasets.Dataset.from_dict({"text": texts})
    text_datasets.DATASETS["words"] = DatasetConfig("", lambda path: rows, lambda row: row["text"])
    folder = Path(f"tokenizer-{os.getpid()}")
    folder.mkdir()
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", *WORDS])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    usual = [
        *("--model.flavor=tiny", f"--model.hf_assets_path={folder}", "--training.dataset=words", "--debug.seed=0"),
        *("--training.seq_len=16", "--training.local_batch_size=2", "--training.mixed_precision_param=float32"),
        *("--activation_checkpoint.mode=none", "--lr_scheduler.warmup_steps=2", "--job.dump_folder=."),
    ]
    ConfigManager.parse_args.__defaults__ = ([*usual, *arguments],)

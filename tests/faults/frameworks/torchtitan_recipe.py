"""A recipe for the current torchtitan: a tiny Llama with FSDP2. Importing it first lets torchtitan run on CPUs."""

import collections
import json
import os
import random
import sys
import types
from pathlib import Path
from unittest import mock

from perdure.tests.integrations.extra_packages import PACKAGES

os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1")
sys.path.insert(0, str(PACKAGES / "torchtitan"))

import tokenizers
import torch
import torch._dynamo
import torch.distributed.fsdp
import torch.distributed.pipelining

# torchtitan is made for torch 2.15. This recipe does not need these names of it.
for name in ("analyze_pipeline_activation_liveness", "PipelineStageInfo"):
    vars(torch.distributed.pipelining).setdefault(name, object)
vars(torch.distributed).setdefault("set_timeout", lambda timeout, group: None)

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

from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.data.dataset import SingleDatasetConfig  # noqa: E402
from torchtitan.components.data.sources import IndexedJsonlSource  # noqa: E402
from torchtitan.components.data.text_datasets import DATASETS, TextProcessor  # noqa: E402
from torchtitan.components.optim import EMA  # noqa: E402
from torchtitan.distributed import fsdp  # noqa: E402
from torchtitan.models.common.attention import attention  # noqa: E402
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel  # noqa: E402

from torchtitan import trainer  # noqa: E402

WORDS = [f"w{number}" for number in range(60)]


def _attend(self, q_THK, k_THK, v_THV, **options):
    """torchtitan's own attention kernels need a GPU."""
    heads = (each.transpose(0, 1) for each in (q_THK, k_THK, v_THV))
    return torch.nn.functional.scaled_dot_product_attention(*heads, is_causal=True, dropout_p=0.1).transpose(0, 1)


def _fully_shard(module, *, mesh, dp_mesh_dims=None, **options):
    """In torch 2.13, `dp_mesh_dims` takes only DTensors."""
    return torch.distributed.fsdp.fully_shard(module, mesh=mesh["dp_shard"] if dp_mesh_dims else mesh, **options)


attention.VarlenInnerAttention.forward, fsdp.fully_shard = _attend, _fully_shard
fsdp.MixedPrecisionPolicy = lambda param_dtype_override_fn=None, **options: torch.distributed.fsdp.MixedPrecisionPolicy(
    **options
)
trainer.time = types.SimpleNamespace(perf_counter=trainer.time.perf_counter, sleep=lambda seconds: None)


def _write_data():
    folder, words = Path(f"data-{os.getpid()}"), random.Random(0)
    folder.mkdir(exist_ok=True)
    rows = ({"text": " ".join(words.choices(WORDS, k=words.randint(5, 30)))} for _ in range(40))
    (folder / "text.jsonl").write_text("\n".join(map(json.dumps, rows)))
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", *WORDS])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    return folder


def tiny():
    import framework_kit as kit

    class Observed(trainer.Trainer):
        def train_step(self, batches):
            kit.reach("step", self.engine.num_completed_steps + 1)
            if not kit.OPTIONS.get("version"):  # torchtitan's own checkpoints lack the random number generators
                return super().train_step(batches)
            torch.manual_seed(self.engine.num_completed_steps)
            return super().train_step(batches)

        def train(self):
            super().train()
            random.seed(0)
            kit.np.random.seed(0)
            kit.finish(self.engine.model_parts[0], self.engine.state_dict())

    kit.enter_directory()
    torchtitan.__version__ = kit.OPTIONS.get("version", torchtitan.__version__)
    folder = _write_data()
    source = IndexedJsonlSource.Config(patterns=(str(folder / "text.jsonl"),))
    DATASETS["c4_test"] = SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config = llama3_debugmodel(seq_len=16)
    type(config)._owner = Observed
    config.model.layers, config.model.local_compile_regions = config.model.layers[:1], []
    config.hf_assets_path, config.dump_folder, config.activation_remat = str(folder), "out", None
    config.training.steps, config.training.mixed_precision_param = 12, "float32"
    config.training.num_tokens_per_microbatch_per_dp_rank, config.training.num_tokens_per_train_step = 16, 64
    config.training.disable_cuda_graphs = True
    config.dataloader.shuffle, config.dataloader.max_num_documents = True, None
    config.debug.seed, config.debug.enable_structured_logging = 0, False
    config.optim.ema = EMA.Config(decays=[0.9])
    if kit.OPTIONS.get("version"):
        config.checkpointer = CheckpointManager.Config(interval=4)
    return config

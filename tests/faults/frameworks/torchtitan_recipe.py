"""A recipe for torchtitan 0.4 and 0.5: a tiny Llama with FSDP2. Import it before torchtitan.

Two things differ from a user's recipe:

- torchtitan 0.4 is made for torch 2.15. An older torch gets stand-ins for two names and one option that it lacks.
  This recipe uses none of them.
- torchtitan's attention needs FlashAttention or Triton, which the stub drivers cannot run. So the recipe
  configures an attention of its own.
"""

import dataclasses
import inspect
import json
import os
import random
from pathlib import Path

import tokenizers
import torch
import torch.distributed.fsdp
import torch.distributed.pipelining

for name in ("analyze_pipeline_activation_liveness", "PipelineStageInfo"):
    vars(torch.distributed.pipelining).setdefault(name, object)

import torchtitan  # noqa: E402
from torchtitan import trainer  # noqa: E402
from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.data.dataset import SingleDatasetConfig  # noqa: E402
from torchtitan.components.data.sources import IndexedJsonlSource  # noqa: E402
from torchtitan.components.data.text_datasets import DATASETS, TextProcessor  # noqa: E402
from torchtitan.components.optim import EMA  # noqa: E402
from torchtitan.distributed import fsdp  # noqa: E402
from torchtitan.models.common.attention.attention import InnerAttention  # noqa: E402
from torchtitan.models.llama3 import flavors  # noqa: E402
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel  # noqa: E402

WIDTH = 32
VOCABULARY = 64
WORDS = [f"w{number}" for number in range(60)]


def _policy_without_override(*, param_dtype_override_fn=None, **options):
    return torch.distributed.fsdp.MixedPrecisionPolicy(**options)


if "param_dtype_override_fn" not in inspect.signature(fsdp.MixedPrecisionPolicy).parameters:
    fsdp.MixedPrecisionPolicy = _policy_without_override


class PlainAttention(InnerAttention):
    """Causal attention with dropout, which makes the result depend on the CUDA generator."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, **options):
        heads = (each.transpose(0, 1) for each in (q_THK, k_THK, v_THV))
        return torch.nn.functional.scaled_dot_product_attention(*heads, is_causal=True, dropout_p=0.1).transpose(0, 1)


def _tiny_model(attn_backend, *, seq_len, parallelism):
    """Return the debug model with one narrow layer. The stub computes on the CPU, and each step updates all weights."""
    model = flavors._debugmodel(attn_backend, seq_len=seq_len, parallelism=parallelism)
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = WIDTH
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = VOCABULARY
    model.layers = flavors._build_llama3_layers(
        n_layers=1,
        dim=WIDTH,
        n_heads=2,
        hidden_dim=WIDTH,
        rope=flavors.ComplexRoPE.Config(dim=WIDTH // 2, max_context_length=seq_len),
        attn_backend=attn_backend,
        enable_sp=parallelism.enable_sequence_parallel,
    )
    return model


flavors.MODEL_FLAVORS["debugmodel"] = (_tiny_model, 16)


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
    kit.begin_round()
    torchtitan.__version__ = kit.OPTIONS.get("version", torchtitan.__version__)
    folder = _write_data()
    source = IndexedJsonlSource.Config(patterns=(str(folder / "text.jsonl"),))
    DATASETS["c4_test"] = SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config = llama3_debugmodel(seq_len=16)
    type(config)._owner = Observed
    if hasattr(config.model, "local_compile"):  # version 0.5
        config.model.local_compile.regions = []
        config.training.disable_accelerator_graphs = True
    else:
        config.model.local_compile_regions = []
        config.training.disable_cuda_graphs = True
    config.hf_assets_path, config.dump_folder, config.activation_remat = str(folder), "out", None
    attention = config.model.layers[0].attention
    attention.inner_attention = PlainAttention.Config(sharding_config=attention.inner_attention.sharding_config)
    config.training.steps = 10
    config.loss.num_chunks = 1
    config.training.num_tokens_per_microbatch_per_dp_rank, config.training.num_tokens_per_train_step = 16, 64
    config.dataloader.shuffle, config.dataloader.max_num_documents = True, None
    config.debug.seed, config.debug.enable_structured_logging = 0, False
    config.debug.deterministic = True
    config.optim.ema = EMA.Config(decays=[0.9])
    if kit.OPTIONS.get("version"):
        config.training.num_tokens_per_train_step = 32  # one microbatch, which halves the time
        config.checkpointer = CheckpointManager.Config(**kit.OPTIONS.get("checkpointer", {"interval": 4}))
    return config

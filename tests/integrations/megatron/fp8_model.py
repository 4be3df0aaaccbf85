"""A tiny GPT with Transformer Engine's layers and `FusedAdam`, and the fingerprint of its state.

Import bridge_imports.py first. This module is part of the user's script, so it uses only Bridge and torch.
"""

import hashlib

import torch
from megatron.bridge.models.gpt_provider import GPTModelProvider
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training.config import TokenizerConfig
from megatron.bridge.training.mixed_precision import get_mixed_precision_config

PRECISIONS = {
    "bf16": "bf16_mixed",
    "current": "bf16_with_fp8_current_scaling_mixed",
    "delayed": "bf16_with_fp8_delayed_scaling_mixed",
    "mxfp8": "bf16_with_mxfp8_mixed",
    "blockwise": "bf16_with_fp8_subchannel_scaling_mixed",
}
"""Bridge's name for each recipe."""


def tiny_llama(recipe):
    """Return a model like Llama's, but with dropout, which shows a wrong random state."""
    size = 128 if recipe == "blockwise" else 64  # the least that the recipe's blocks allow
    return GPTModelProvider(
        num_layers=3 if recipe == "current" else 1,  # that precision keeps the first and the last layer in bf16
        hidden_size=size,
        ffn_hidden_size=2 * size,
        num_attention_heads=2,
        seq_length=size // 2,
        vocab_size=256,
        normalization="RMSNorm",
        gated_linear_unit=True,
        activation_func=torch.nn.functional.silu,
        add_bias_linear=False,
        position_embedding_type="rope",
        share_embeddings_and_output_weights=False,
        apply_rope_fusion=False,
        cross_entropy_loss_fusion=False,
        gradient_accumulation_fusion=False,
    )


def fp8_config(recipe, corpus):
    """Return the base of Bridge's recipes with a named precision. It trains 12 steps, and saves only the last one."""
    config = _pretrain_common()
    config.model = tiny_llama(recipe)
    config.mixed_precision = get_mixed_precision_config(PRECISIONS[recipe])
    config.tokenizer = TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=255)
    config.dataset.seq_length = config.model.seq_length
    config.dataset.blend = [corpus], None
    config.dataset.split = "8,1,1"
    config.dataset.num_workers = 0
    config.dataset.persistent_workers = False
    config.train.train_iters = 12
    config.train.global_batch_size = 4
    config.train.micro_batch_size = 2
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_iters = 0
    config.checkpoint.save = config.checkpoint.load = "checkpoints"
    config.checkpoint.save_interval = 500
    config.checkpoint.async_save = False
    config.dist.distributed_backend = "nccl"
    config.logger.tensorboard_dir = None
    return config


def digest(tensors):
    """Return a hash of the tensors' bits, or None if there are no tensors."""
    parts = [each.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes() for each in tensors]
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16] if parts else None


def fingerprint(context):
    """Return hashes of this rank's state, from a callback. Only delayed scaling has scales and amax histories."""
    weights, moments = [], []
    for wrapper in getattr(context.optimizer, "chained_optimizers", [context.optimizer]):
        for weight in wrapper.get_parameters():
            state = wrapper.optimizer.state[weight]
            weights.append(weight)
            moments += [state[name] for name in sorted(state)]
    metas = [getattr(module, "fp8_meta", {}) for chunk in context.model for module in chunk.modules()]
    scalings = [meta.get(kind) for meta in metas for kind in ("scaling_fwd", "scaling_bwd")]
    delayed = [each for each in scalings if hasattr(each, "amax_history")]
    return {
        "weights": digest(weights),
        "moments": digest(moments),
        "scales": digest(each.scale for each in delayed),
        "histories": digest(each.amax_history for each in delayed),
    }

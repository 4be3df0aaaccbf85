"""Megatron Bridge's `pretrain()` under perdure, with a tiny GPT in bf16 and mock data. Rank 1 is killed in step 11.

perdure run --nproc 2 examples/megatron_bridge.py     # on two GPUs, where Bridge is installed
bin/stub                                              # without a GPU: installs Bridge, and simulates the GPUs
"""

import os
import signal

import torch
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.training import config as bridge
from megatron.bridge.training.callbacks import Callback, CallbackContext
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

KILLED_RANK = 1
KILLED_STEP = 11


def tiny_gpt() -> bridge.ConfigContainer:
    """Return a configuration that uses no fused kernel. Any of Bridge's recipes can take its place."""
    model = GPTModelProvider(
        num_layers=2, hidden_size=32, num_attention_heads=4, seq_length=16, transformer_layer_spec=local_layer_spec,
        pipeline_dtype=torch.float32, masked_softmax_fusion=False, vocab_size=256,
        cross_entropy_loss_fusion=False, gradient_accumulation_fusion=False, persist_layer_norm=False,
        transformer_impl="local", use_cpu_initialization=not torch.cuda.is_available(),
    )  # fmt: skip
    dataset = bridge.MockGPTDatasetConfig(
        random_seed=1, seq_length=16, reset_attention_mask=False, reset_position_ids=False, eod_mask_loss=False,
        dataloader_type="single", num_workers=0, pin_memory=False, skip_getting_attention_mask_from_dataset=False,
    )  # fmt: skip
    train = bridge.TrainingConfig(
        train_iters=20, micro_batch_size=2, global_batch_size=4, eval_iters=2, eval_interval=9
    )
    return bridge.ConfigContainer(
        model=model,
        dataset=dataset,
        train=train,
        optimizer=bridge.OptimizerConfig(lr=1e-3, min_lr=1e-5, use_distributed_optimizer=False),
        ddp=bridge.DistributedDataParallelConfig(use_distributed_optimizer=False, check_for_nan_in_grad=True),
        scheduler=bridge.SchedulerConfig(lr_decay_style="cosine", start_weight_decay=0.01, end_weight_decay=0.01),
        logger=bridge.LoggerConfig(log_interval=1000),
        tokenizer=bridge.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=255),
        checkpoint=bridge.CheckpointConfig(save="checkpoints", load="checkpoints", save_interval=4, most_recent_k=3),
        dist=bridge.DistributedInitConfig(distributed_backend="nccl" if torch.cuda.is_available() else "gloo"),
    )


class KillOnce(Callback):
    """Stands in for a real fault. perdure counts the restarts in PERDURE_ROUND."""

    def on_train_step_start(self, context: CallbackContext) -> None:
        is_due = context.state.train_state.step + 1 == KILLED_STEP and os.environ["PERDURE_ROUND"] == "0"
        if is_due and torch.distributed.get_rank() == KILLED_RANK:
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    config = tiny_gpt()
    config.mixed_precision = "bf16_mixed"
    config.optimizer.use_distributed_optimizer = True
    config.ddp.use_distributed_optimizer = True
    config.ft = bridge.FaultToleranceConfig(enable_ft_package=True)
    pretrain(config, forward_step, callbacks=[KillOnce()])

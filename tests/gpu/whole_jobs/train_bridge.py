"""Trains a GPT with Megatron Bridge's `pretrain()` in bf16, with Dynamo on. The script has no code for fault tolerance.

The configuration is the base of Bridge's recipes, with the distributed optimizer and both overlaps. The layers are
Megatron's own, so that the script needs no Transformer Engine.
"""

import megatron.core  # noqa: F401

# isort: split
import bridge_stand_ins  # noqa: F401

# isort: split
import torch
from gpu_kit import own_gpu
from job_kit import OPTIONS, VOCABULARY, begin, emit, finish, inject_fault
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training import config as bridge
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset

OPTIONAL_BLOCKS = {"ft": bridge.FaultToleranceConfig, "inprocess_restart": bridge.InProcessRestartConfig}
STATE_BYTES = 14
"""For each parameter: its value in bf16 and in fp32, and Adam's two moments."""


class Probe(Callback):
    def on_train_start(self, context):
        parameters = sum(each.numel() for each in context.model[0].parameters())
        load_s = context.state.timers("load-checkpoint", log_level=0).active_time()
        emit("built", state_bytes=STATE_BYTES * parameters, load_s=load_s)

    def on_train_step_start(self, context):
        emit("begins", step=context.state.train_state.step + 1)
        inject_fault(context.state.train_state.step + 1)

    def on_train_step_end(self, context):
        step = context.state.train_state.step + 1
        if step % OPTIONS.log_interval == 0:
            torch.cuda.current_stream().synchronize()
            emit("step", step=step)

    def on_train_end(self, context):
        finish(context.model[0])


def configuration():
    config = _pretrain_common()
    config.model = GPTModelProvider(
        num_layers=OPTIONS.layers,
        hidden_size=OPTIONS.width,
        num_attention_heads=max(4, OPTIONS.width // 128),
        seq_length=OPTIONS.sequence,
        vocab_size=VOCABULARY,
        pipeline_dtype=torch.bfloat16,
        bias_activation_fusion=True,  # these two are compiled by Dynamo
        bias_dropout_fusion=True,
        transformer_impl="local",
        transformer_layer_spec=local_layer_spec,
        masked_softmax_fusion=False,
        cross_entropy_loss_fusion=False,
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
    )
    config.tokenizer = bridge.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=VOCABULARY - 1)
    config.dataset.seq_length = OPTIONS.sequence
    config.dataset.split = "8,1,1"
    config.dataset.num_workers = OPTIONS.workers
    config.dataset.persistent_workers = False
    config.dataset.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = OPTIONS.steps
    config.train.micro_batch_size = OPTIONS.batch
    config.train.global_batch_size = 4 * OPTIONS.batch
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_iters = 0
    config.logger.tensorboard_dir = None
    config.checkpoint.save = config.checkpoint.load = "checkpoints"
    config.dist.external_gpu_device_mapping = own_gpu().index == 0
    for name, fields in OPTIONS.blocks.items():
        if name in OPTIONAL_BLOCKS:
            setattr(config, name, OPTIONAL_BLOCKS[name]())
        block = getattr(config, name)
        for field, value in fields.items():
            assert hasattr(block, field), f"{name}.{field}"
            setattr(block, field, value)
    return config


def main(*callbacks):
    begin()
    MockGPTLowLevelDataset.size = 600  # 100,000 documents take seconds to draw
    pretrain(configuration(), forward_step, callbacks=[Probe(), *callbacks])


if __name__ == "__main__":
    main()

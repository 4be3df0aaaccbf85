"""An ordinary script for Megatron Bridge: its recipe for GPT-3 175B, shrunk to two GPUs.

It keeps bf16, the distributed optimizer and virtual stages. script_events.py describes the only argument.
"""

import bridge_imports  # noqa: F401

# isort: split
from megatron.bridge.models.gpt_provider import local_layer_spec
from megatron.bridge.recipes.gpt.h100.gpt3_175b import gpt3_175b_pretrain_32gpu_h100_bf16_config
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.config import InProcessRestartConfig
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from script_events import EVENTS, IN_PROCESS, RESHARDABLE, before_step, corpus, in_evaluation, report


def without_missing_libraries(config):
    """Turn off what needs Transformer Engine or Apex."""
    model = config.model
    model.transformer_impl = "local"
    model.transformer_layer_spec = local_layer_spec
    model.use_transformer_engine_full_layer_spec = False
    model.layernorm_zero_centered_gamma = False
    model.persist_layer_norm = False
    model.masked_softmax_fusion = False
    model.gradient_accumulation_fusion = False
    config.comm_overlap.defer_embedding_wgrad_compute = False
    config.dataset.skip_getting_attention_mask_from_dataset = False


def shrink(config):
    """Leave two ranks, each with two virtual stages of one small layer."""
    model = config.model
    model.num_layers = 4
    model.hidden_size = 32
    model.ffn_hidden_size = 64
    model.num_attention_heads = 4
    model.seq_length = 16
    model.pipeline_model_parallel_size = 2
    model.virtual_pipeline_model_parallel_size = 2
    model.tensor_model_parallel_size = 1
    model.sequence_parallel = False
    config.comm_overlap.tp_comm_overlap = False
    config.tokenizer.vocab_size = 255
    config.dataset.blend = [corpus()], None
    config.dataset.split = "8,1,1"
    config.dataset.seq_length = 16
    config.dataset.num_workers = 1
    config.train.train_iters = 20
    config.train.global_batch_size = 4
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_interval = 9
    config.validation.eval_iters = 1


def configuration():
    config = gpt3_175b_pretrain_32gpu_h100_bf16_config()
    without_missing_libraries(config)
    shrink(config)
    config.model.hidden_dropout = 0.1  # the recipe has none, which would hide a wrong random state
    config.checkpoint.save = config.checkpoint.load = None
    if EVENTS:
        config.checkpoint.save = config.checkpoint.load = "checkpoints"
        config.checkpoint.save_interval = 500
        config.checkpoint.dist_ckpt_optim_fully_reshardable = RESHARDABLE
    if IN_PROCESS:
        config.inprocess_restart = InProcessRestartConfig(enabled=True, soft_timeout=30.0)
    return config


class Events(Callback):
    def on_train_start(self, context):
        report("begin", context.state.train_state.step, context)

    def on_train_end(self, context):
        report("end", context.state.train_state.step, context)

    def on_train_step_start(self, context):
        before_step(context.state.train_state.step + 1)

    def on_eval_step_start(self, context):
        in_evaluation(context.state.train_state.step)


if __name__ == "__main__":
    pretrain(configuration(), forward_step, callbacks=[Events()])

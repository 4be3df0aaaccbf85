"""An ordinary script for Megatron Bridge: a tiny GPT in two pipeline stages, from the base of Bridge's recipes.

That base has nccl, bf16 and the distributed optimizer. script_events.py describes the only argument.
"""

import bridge_imports  # noqa: F401

# isort: split
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.config import InProcessRestartConfig, TokenizerConfig
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from script_events import EVENTS, IN_PROCESS, before_step, corpus, in_evaluation, report


def configuration():
    config = _pretrain_common()
    config.model = GPTModelProvider(
        num_layers=2, hidden_size=32, num_attention_heads=4, seq_length=16, vocab_size=256,
        pipeline_model_parallel_size=2, transformer_impl="local", transformer_layer_spec=local_layer_spec,
        masked_softmax_fusion=False, cross_entropy_loss_fusion=False, gradient_accumulation_fusion=False,
        persist_layer_norm=False,
    )  # fmt: skip
    config.tokenizer = TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=255)
    config.dataset.blend = [corpus()], None
    config.dataset.split = "8,1,1"
    config.dataset.seq_length = 16
    config.dataset.num_workers = 0
    config.dataset.persistent_workers = False
    config.dataset.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = 20
    config.train.global_batch_size = 4
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_interval = 9
    config.validation.eval_iters = 1
    config.checkpoint.save = config.checkpoint.load = None
    if EVENTS:
        config.checkpoint.save = config.checkpoint.load = "checkpoints"
        config.checkpoint.save_interval = 5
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

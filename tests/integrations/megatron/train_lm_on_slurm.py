"""An ordinary script for Megatron-LM, written like its pretrain_gpt.py: a tiny GPT with two data-parallel ranks.

script_events.py describes the only argument.
"""

import sys
from functools import partial

import bridge_imports  # noqa: F401

# isort: split
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.enums import ModelType
from megatron.training import argument_utils, arguments, global_vars, inprocess_restart, pretrain
from megatron.training.callbacks import Callback
from megatron.training.losses import build_loss_func
from script_events import EVENTS, IN_PROCESS, before_step, corpus, in_evaluation, report

ARGUMENTS = """
    --num-layers 1 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --max-position-embeddings 16
    --micro-batch-size 2 --global-batch-size 4 --train-iters 20 --lr 1e-3 --eval-interval 9 --eval-iters 1
    --tokenizer-type NullTokenizer --vocab-size 255 --split 8,1,1 --num-workers 0
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather
    --transformer-impl local --no-persist-layer-norm
    --no-masked-softmax-fusion --no-gradient-accumulation-fusion --no-rope-fusion
"""
CHECKPOINTS = "--save checkpoints --load checkpoints --save-interval 500"


def datasets(sizes):
    data = global_vars.get_run_config().data
    return BlendedMegatronDatasetBuilder(data.dataset_type, sizes, lambda: True, data.dataset).build()


def forward_step(batches, model):
    batch = {name: each.cuda() for name, each in next(batches).items()}
    losses = model(batch["tokens"], batch["position_ids"], batch.get("attention_mask"), labels=batch["labels"])
    return losses, partial(build_loss_func(global_vars.get_run_config()), batch["loss_mask"])


class Events(Callback):
    def on_train_start(self, context):
        report("begin", context.train_state.iteration, context)

    def on_train_end(self, context):
        report("end", context.train_state.iteration, context)

    def on_train_step_start(self, context):
        before_step(context.train_state.iteration + 1)

    def on_eval_step_start(self, context):
        in_evaluation(context.train_state.iteration)


if __name__ == "__main__":
    sys.argv[1:] = [*ARGUMENTS.split(), "--data-path", corpus()]
    if EVENTS:
        sys.argv += CHECKPOINTS.split()
    if IN_PROCESS:
        sys.argv.append("--inprocess-restart")
    datasets.is_distributed = True
    pretrain, store = inprocess_restart.maybe_wrap_for_inprocess_restart(pretrain)
    args = arguments.parse_and_validate_args()
    data = argument_utils.gpt_data_config_from_args(args)
    config = argument_utils.pretrain_cfg_container_from_args(args, data_cfg=data)
    global_vars.set_run_config(config)
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step, store=store, callbacks=[Events()])

"""An ordinary script for Megatron Bridge, which evaluates, and exports its model after `pretrain()`.

The only argument is a JSON object with the paths and options that are used below.
"""

import json
import os
import shutil
import sys
from pathlib import Path

from tests.nemesis.bridge.probe import Probe

# isort: split
import torch
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training.config import InProcessRestartConfig, TokenizerConfig
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.bridge.utils.common_utils import get_rank_safe

from tests.nemesis.bridge.parallel_schedule import MICROBATCHES
from tests.nemesis.bridge.schedule import EVAL_INTERVAL, STEPS
from tests.nemesis.bridge.step_faults import StepFaults

LAYOUTS = {
    "tensor": {
        "num_layers": 4,
        "tensor_model_parallel_size": 2,
        "pipeline_model_parallel_size": 2,
        "virtual_pipeline_model_parallel_size": 2,
    },
    "experts": {
        "num_layers": 3,
        "pipeline_model_parallel_size": 3,
        "expert_model_parallel_size": 2,
        "num_moe_experts": 2,
        "moe_router_topk": 1,
        "moe_router_pre_softmax": True,
        "moe_ffn_hidden_size": 16,
        "moe_token_dispatcher_type": "alltoall",
        "moe_aux_loss_coeff": 0.01,
        "add_bias_linear": False,
    },
}
"""The model's further fields in each layout of a parallel seed."""


def recipe():
    """Return the base of Bridge's recipes (bf16, the distributed optimizer, both overlaps) with a tiny GPT."""
    config = _pretrain_common()
    config.model = GPTModelProvider(
        num_layers=1, hidden_size=16, num_attention_heads=2, seq_length=16, vocab_size=128, hidden_dropout=0.1,
        transformer_impl="local", transformer_layer_spec=local_layer_spec, masked_softmax_fusion=False,
        cross_entropy_loss_fusion=False, gradient_accumulation_fusion=False, persist_layer_norm=False,
    )  # fmt: skip
    config.tokenizer = TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=127)
    config.dataset.seq_length = 16
    config.dataset.split = "1,1,0"
    config.dataset.num_workers = 0
    config.dataset.persistent_workers = False
    config.dataset.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = STEPS
    config.train.global_batch_size = 2
    config.train.micro_batch_size = 1
    config.train.manual_gc = False
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_interval = EVAL_INTERVAL
    config.validation.eval_iters = 1
    return config


def parallelize(config, layout):
    """Give each pipeline two microbatches, and check the results of each step."""
    for name, value in LAYOUTS[layout].items():
        setattr(config.model, name, value)
    config.model.pipeline_dtype = torch.bfloat16
    config.train.global_batch_size = MICROBATCHES * config.model.expert_model_parallel_size
    config.rerun_state_machine.rerun_mode = "validate_results"


def export(home):
    step = int((home / "save" / "latest_checkpointed_iteration.txt").read_text())
    shutil.copytree(home / "save" / f"iter_{step:07}", home / "exports" / str(os.getpid()))


def main(options):
    home = Path(options["home"])
    probe = Probe(options["trace"], options["corpus"])
    rank = None
    if options["reads_rank_early"]:
        rank = int(os.environ["RANK"])

    config = recipe()
    config.logger.tensorboard_dir = options["tensorboard_dir"]
    config.checkpoint.save = config.checkpoint.load = str(home / "save")
    config.checkpoint.save_interval = options["save_interval"]
    config.checkpoint.async_save = options["async_save"]
    config.checkpoint.dist_ckpt_optim_fully_reshardable = options["keeps_writer"]  # as FP8 does
    if options["restarts_in_process"]:
        config.inprocess_restart = InProcessRestartConfig(enabled=True)
    callbacks = [probe]
    if options["layout"]:
        parallelize(config, options["layout"])
        callbacks.append(StepFaults())
    pretrain(config, forward_step, callbacks=callbacks)

    if rank is None:
        rank = get_rank_safe()
    probe.on_return(rank)
    if rank == 0:
        export(home)
        probe.on_export()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))

"""Megatron-LM's `pretrain()` with a tiny GPT, called as each version from 0.19 on requires.

Version 0.19 has no callbacks, so `forward_step` causes the faults and writes the reports of tiny_bridge.py.

home, enable: see tiny_bridge.py
arguments: further command-line arguments
faults: `kill` as in tiny_bridge.py, and `break_shard` as in full_disk_job.py
"""

import json
import os
import signal
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import perdure.megatron
from perdure.protocol.patching.patches import Patches
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
from megatron.core.enums import ModelType
from megatron.core.package_info import MINOR
from megatron.training import argument_utils, arguments, ft_integration, get_args, get_tokenizer, global_vars, pretrain

ARGUMENTS = """
    --num-layers 1 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --max-position-embeddings 16
    --micro-batch-size 2 --global-batch-size 4 --lr 1e-3 --eval-interval 100 --eval-iters 0
    --tokenizer-type NullTokenizer --vocab-size 255 --split 8,1,1 --num-workers 0
    --bf16 --use-distributed-optimizer --transformer-impl local --no-persist-layer-norm
    --no-masked-softmax-fusion --no-gradient-accumulation-fusion --no-rope-fusion
"""


def datasets(sizes, vp_stage=None):
    config = GPTDatasetConfig(
        random_seed=1, sequence_length=16, blend=([tiny_bridge.corpus()], None), split="8,1,1",
        tokenizer=get_tokenizer(), reset_position_ids=False, reset_attention_mask=False, eod_mask_loss=False,
    )  # fmt: skip
    return BlendedMegatronDatasetBuilder(GPTDataset, sizes, lambda: True, config).build()


def loss(mask, losses):
    total = (losses.float() * mask).sum()
    count = mask.sum().int()
    return total, count, {"lm loss": torch.stack([total.detach(), count])}


class Steps:
    """Runs the forward passes. Each step has one on each rank."""

    def __init__(self, faults):
        self.faults = tiny_bridge.Faults(faults)
        self.model = None
        self.step = 0

    def report(self, word, step):
        state = SimpleNamespace(train_state=SimpleNamespace(step=step), start_time=None)
        self.faults.report(word, SimpleNamespace(model=[self.model], state=state))

    def forward(self, batches, model):
        if MINOR >= 21:
            self.step = global_vars.get_train_state().iteration + 1
        else:
            self.step = get_args().curr_iteration + 1
        if self.model is None:
            self.model = model
            self.report("begin", self.step - 1)
        if self.faults.is_due("kill", self.step):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.faults.is_due("break_shard", self.step):
            checkpoint = Path(f"checkpoints/iter_{self.step:07d}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            (checkpoint / "__0_0.distcp").symlink_to("/dev/full")
        batch = {name: each.cuda() for name, each in next(batches).items()}
        losses = model(batch["tokens"], batch["position_ids"], batch["attention_mask"], labels=batch["labels"])
        return losses, partial(loss, batch["loss_mask"])


def train(forward_step):
    args = arguments.parse_and_validate_args()
    if MINOR >= 21:
        data = argument_utils.gpt_data_config_from_args(args)
        config = argument_utils.pretrain_cfg_container_from_args(args, data_cfg=data)
    else:
        config = argument_utils.pretrain_cfg_container_from_args(args, argument_utils.gpt_config_from_args(args))
    if MINOR >= 20:
        global_vars.set_run_config(config)
    if MINOR == 20:
        global_vars.initialize_runtime_services(args, training=True)
        argument_utils.resolve_tokenizer_vocab_size(config, args.padded_vocab_size)
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step)


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    if options.get("enable", True):
        perdure.megatron.enable()
    os.chdir(options["home"])
    sys.argv[1:] = [*ARGUMENTS.split(), "--data-path", tiny_bridge.corpus(), *options["arguments"].split()]
    datasets.is_distributed = True
    steps = Steps(options.get("faults", ()))
    # Every step reports its weights, because the process groups may be gone after `pretrain()`.
    Patches().after(ft_integration, "on_training_step_end", lambda: steps.report("end", steps.step))
    train(steps.forward)

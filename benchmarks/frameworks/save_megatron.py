"""Saves a GPT under Megatron Bridge 0.8.0 for benchmarks/checkpoint_megatron.py, whose options are the argument."""

import json
import os
import sys
import time
from pathlib import Path

import bridge_for_cpu  # noqa: F401

from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

import perdure.megatron
from perdure.integrations.megatron.checkpoints.writer_choice import BRIDGES_MANAGER, MANAGER


class Gaps(Callback):
    """Records the time between two steps, in which Bridge starts and finalizes its saves."""

    def __init__(self, method):
        self.method, self.ended = method, None

    def on_train_step_end(self, context):
        torch.distributed.barrier()
        self.ended = time.monotonic()

    def on_train_step_start(self, context):
        now, step = time.monotonic(), context.state.train_state.step
        if self.ended is not None:
            with open("events.jsonl", "a") as file:
                file.write(json.dumps({"kind": self.method, "t": now, "step": step, "s": now - self.ended}) + "\n")
        if step and step % options["every"] == 0:
            time.sleep(options["idle_s"])


def add_experts(model):
    model.num_moe_experts = options["experts"]
    model.moe_ffn_hidden_size = model.hidden_size // 2
    model.moe_token_dispatcher_type = "allgather"  # the other one needs a CUDA stream
    model.add_bias_linear = False
    model.gated_linear_unit = True
    model.activation_func = torch.nn.functional.silu


options = json.loads(sys.argv[1])
os.chdir(options["directory"])
perdure.megatron.enable()
for method in options["methods"]:
    config = tiny_bridge.recipe()
    config.dist.distributed_backend = "gloo"
    config.dataset.pin_memory = False
    config.model.hidden_size, config.model.num_layers = options["hidden"], options["layers"]
    if options["experts"]:
        add_experts(config.model)
    config.train.train_iters, config.validation.eval_iters = options["steps"], 0
    config.train.micro_batch_size, config.train.global_batch_size = 1, options["ranks"]
    checkpoint = config.checkpoint
    checkpoint.save = checkpoint.load = method
    checkpoint.save_interval, checkpoint.most_recent_k = options["every"], 1
    checkpoint.async_save = checkpoint.ckpt_assume_constant_structure = True
    checkpoint.custom_manager_class = MANAGER if method == "perdure" else BRIDGES_MANAGER
    pretrain(config, forward_step, callbacks=[Gaps(method)])
    assert any(Path(method).glob("iter_*/manifest.json")) == (method == "perdure"), "the other writer has saved"

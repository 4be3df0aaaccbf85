"""Rank 0 of the job of large_world.py: Megatron Bridge's `pretrain()` on the CPU, with TP 8 and PP 4.

It reports the totals of all meters at the end of each part. The only argument is the benchmark's options as JSON.
"""

import json
import os
import sys
import time

import bridge_for_cpu  # noqa: F401
import other_ranks
from events import Events
from meter import Meter, folder, totals

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.core import parallel_state

import perdure.megatron
from perdure.examples.megatron_bridge import tiny_gpt
from perdure.integrations.megatron.checkpoints.writer_choice import BRIDGES_MANAGER

PARTS = {
    1: ("first step", None),
    2: ("standby checkpoint", None),
    3: ("step", None),
    4: ("local checkpoint", "LOCAL_SAVE"),
    5: ("durable checkpoint", "CHECKPOINT"),
    6: ("second standby checkpoint", None),
}
"""The part that ends after each step, and the line of the job's log that it waits for."""
FAULT_STEPS = {"perdure": 6, "megatron": 2}
"""By the writer. Megatron's own saves would notice that the other ranks do not exist."""
TENSOR_PARALLEL = 8
PIPELINE_PARALLEL = 4
LIMIT_S = 3600.0

options = json.loads(sys.argv[1])
world_size = options["ranks"]
fault_step = FAULT_STEPS[options["writer"]]
meter = Meter("rank")
events = Events(folder() / "events.jsonl")
events.emit("process")
is_restart = len(list(folder().glob("rank.*.meter"))) > 1


def wait_for(condition):
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline, condition
        time.sleep(0.1)


def is_logged(event, step):
    lines = (folder() / "run" / "perdure.log").read_text().splitlines()
    return any(f" {event} " in line and f"step {step} " in line for line in lines)


def end_part(part):
    meter.sample()
    events.emit("part", part=part, is_restart=is_restart, totals=totals())


class Parts(Callback):
    def on_train_start(self, context):
        self.first_step = context.state.train_state.step + 1
        end_part("set-up and restore" if is_restart else "set-up")

    def on_train_step_start(self, context):
        step = context.state.train_state.step
        if is_restart and step == self.first_step:
            end_part("first step")
            events.emit("end", step=self.first_step - 1)
            wait_for(lambda: False)
        if step in PARTS and not is_restart:
            part, event = PARTS[step]
            wait_for(lambda: event is None or is_logged(event, step))
            wait_for(lambda: not other_ranks.comparing.locked())
            end_part(part)
        if step == fault_step and not is_restart:
            events.emit("fault", step=step)
            wait_for(lambda: False)


def create_groups(*args, **kwargs):
    """Wait until the other ranks have connected to the store, and measure Megatron's groups."""
    wait_for(lambda: len(os.listdir("/proc/self/fd")) > world_size)
    end_part("start")
    initialize_model_parallel(*args, **kwargs)
    end_part("groups")


def configuration():
    config = tiny_gpt()
    model = config.model
    model.tensor_model_parallel_size = model.num_attention_heads = model.num_query_groups = TENSOR_PARALLEL
    model.pipeline_model_parallel_size = PIPELINE_PARALLEL
    model.num_layers = 4 * PIPELINE_PARALLEL
    model.hidden_size = 1024  # even on 8,192 ranks, pieces are large enough for the search for replicas
    model.bf16 = config.optimizer.bf16 = True
    model.params_dtype = model.pipeline_dtype = config.optimizer.params_dtype = torch.bfloat16
    model.share_embeddings_and_output_weights = False
    config.optimizer.use_distributed_optimizer = config.ddp.use_distributed_optimizer = True
    config.ddp.check_for_nan_in_grad = False  # what a restore receives from other ranks is arbitrary memory
    config.dist.distributed_backend = "nccl"
    config.train.micro_batch_size = 1
    config.train.global_batch_size = world_size // (TENSOR_PARALLEL * PIPELINE_PARALLEL)
    config.train.eval_iters = 0
    checkpoint = config.checkpoint
    checkpoint.save = checkpoint.load = str(folder() / "save")
    checkpoint.async_save = True
    if options["writer"] == "megatron":
        checkpoint.custom_manager_class = BRIDGES_MANAGER
    checkpoint.save_interval = 5
    checkpoint.non_persistent_ckpt_type = "local"
    checkpoint.non_persistent_local_ckpt_dir = str(folder() / "local")
    checkpoint.non_persistent_save_interval = 4
    return config


other_ranks.use_fake_backend()
other_ranks.count_requests(meter)
other_ranks.arrive_first(meter, world_size, options["pieces"])
other_ranks.measure_gloo(meter)
if options["splits"]:
    other_ranks.pretend_splits()
initialize_model_parallel = parallel_state.initialize_model_parallel
parallel_state.initialize_model_parallel = create_groups
perdure.megatron.enable()
pretrain(configuration(), forward_step, callbacks=[Parts()])

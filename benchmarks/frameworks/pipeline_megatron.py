"""Trains a pipeline under Megatron Bridge 0.8.0 for benchmarks/first_step.py, whose options are the argument.

Round N trains step N + 1, and is killed after its checkpoint. The last round trains one more step.
"""

import json
import os
import signal
import sys
import time

import bridge_for_cpu  # noqa: F401

from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.training import gpt_step
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.pretrain import pretrain
from torch._dynamo.utils import counters

import perdure.megatron

options = json.loads(sys.argv[1])
compiled = set()


def current_round():
    return int(os.environ["PERDURE_ROUND"])


def sleep_once(kernel):
    """The stand-in for a compilation. No figure comes from the first round."""
    if current_round() and kernel not in compiled:
        compiled.add(kernel)
        time.sleep(options["sleep_s"])


def sleeping_step(state, data_iterator, model):
    output, loss_function = gpt_step.forward_step(state, data_iterator, model)
    sleep_once("forward")
    output = output * 1  # the pipeline frees its outputs, so they must be no views
    output.grad_fn.register_prehook(lambda gradients: sleep_once("backward"))
    return output, loss_function


def record(kind, step):
    event = {"kind": kind, "t": time.monotonic(), "step": step, "graphs": counters["stats"]["unique_graphs"]}
    with open("events.jsonl", "a") as file:
        file.write(json.dumps(event) + "\n")


class Steps(Callback):
    def on_train_start(self, context):
        if options["case"] != "dynamo" or not current_round():
            torch.compiler.set_stance("force_eager")
            return
        torch.compiler.set_stance("default", force_backend="aot_eager")  # also for the functions that Megatron compiles
        for name, module in context.model[0].named_modules():
            if name.endswith("layers.0"):
                module.compile()

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        torch.distributed.barrier()
        if step > current_round() + 1 and current_round() < options["resumes"]:
            if torch.distributed.get_rank() == 0:
                tiny_bridge.wait_for(lambda: os.path.exists(f"checkpoints/iter_{step - 1:07d}/run_config.yaml"))
                os.kill(os.getpid(), signal.SIGKILL)
            torch.distributed.barrier()
        record("start", step)

    def on_train_step_end(self, context):
        record("end", context.state.train_state.step + 1)


os.chdir(options["directory"])
perdure.megatron.enable()
stages = int(os.environ["WORLD_SIZE"])
config = tiny_bridge.recipe()
config.dist.distributed_backend = "gloo"
config.dataset.pin_memory = False
config.model.num_layers = config.model.pipeline_model_parallel_size = stages
config.model.batch_p2p_comm = False
config.train.train_iters, config.validation.eval_iters = options["resumes"] + 2, 0
config.train.micro_batch_size, config.train.global_batch_size = 1, stages
config.checkpoint.save_interval, config.checkpoint.async_save = 1, False
pretrain(config, sleeping_step if options["case"] == "stand-in" else gpt_step.forward_step, callbacks=[Steps()])

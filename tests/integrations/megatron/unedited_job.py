"""An ordinary script for Megatron Bridge, in which the launcher finds no import of perdure. Its argument is JSON:

recipe: a key of `PRECISIONS` in fp8_model.py
blocks: fields by the block of Bridge's configuration
lora: train LoRA adapters with `finetune()`
faults: "kind:rank:step" strings, with the kinds `raise`, `kill` and `hold`. Each happens once per directory.
home: the working directory

After each step, each rank reports its state and the samples that it has read.
"""

import json
import os
import signal
import sys
import time
from importlib import import_module
from pathlib import Path

import_module("perdure.tests.integrations.megatron.bridge_imports")  # this only replaces missing packages

import torch  # noqa: E402
from fp8_model import digest, fingerprint, fp8_config  # noqa: E402
from megatron.bridge.peft.lora import LoRA  # noqa: E402
from megatron.bridge.training.callbacks import Callback  # noqa: E402
from megatron.bridge.training.finetune import finetune  # noqa: E402
from megatron.bridge.training.gpt_step import forward_step  # noqa: E402
from megatron.bridge.training.pretrain import pretrain  # noqa: E402
from script_events import corpus  # noqa: E402

HOLD_LIMIT_S = 200
given = json.loads(sys.argv[1])
batches = []


def report(word, step, **facts):
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps({"word": word, "rank": torch.distributed.get_rank(), "step": step, **facts}) + "\n")


def is_due(kind, step):
    fault = Path(f"{kind}:{torch.distributed.get_rank()}:{step}")
    if fault.name not in given["faults"] or fault.exists():
        return False
    fault.touch()
    return True


def noting_step(state, data_iterator, model):
    batch = next(data_iterator)
    batches.append(batch["tokens"])
    return forward_step(state, iter([batch]), model)


class Events(Callback):
    def on_train_start(self, context):
        report("begin", context.state.train_state.step)

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        batches.clear()
        torch.distributed.barrier()  # all ranks have finished the previous step
        if is_due("raise", step):
            raise RuntimeError("on purpose")
        if is_due("kill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        if is_due("hold", step):
            deadline = time.monotonic() + HOLD_LIMIT_S
            while not Path(f"release:{step}").exists():
                assert time.monotonic() < deadline
                time.sleep(0.02)

    def on_train_step_end(self, context):
        biases = [each for name, each in context.model[0].named_buffers() if name.endswith("expert_bias")]
        state = fingerprint(context) | {"samples": digest(batches), "biases": digest(biases)}
        report("step", context.state.train_state.step + 1, state=state)


if __name__ == "__main__":
    os.chdir(given["home"])
    config = fp8_config(given["recipe"], corpus())
    for block, fields in given["blocks"].items():
        for name, value in fields.items():
            setattr(getattr(config, block), name, value)
    if given.get("lora"):
        config.peft = LoRA(dim=4)
        finetune(config, noting_step, callbacks=[Events()])
    else:
        pretrain(config, noting_step, callbacks=[Events()])

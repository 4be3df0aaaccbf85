"""tiny_bridge.py as a script that reads its learning rate from rate.txt. Each step reports the rates that it has used.

The embeddings have twice that rate, and so a group that differs from another only in it.

lowers: a step and a rate, which the script gives its running optimizer after that step.
recipe: train in FP8, as fp8_job.py does.
Further arguments are Hydra's overrides.
"""

import json
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.config import OptimizerConfigOverrideProvider
from megatron.bridge.training.utils.omegaconf_utils import process_config_with_overrides
from megatron.core.optimizer import ParamKey


@dataclass
class FasterEmbeddings(OptimizerConfigOverrideProvider):
    def build_config_overrides(self, context):
        embeddings = {ParamKey(name="*embedding*"): {"max_lr": 2 * context.optimizer_config.lr}}
        return super().build_config_overrides(context) | embeddings


class Rates(Callback):
    def __init__(self, step=None, rate=None):
        self.step = step
        self.rate = rate

    def on_train_step_start(self, context):
        step = context.state.train_state.step
        groups = context.optimizer.param_groups
        if step == self.step:
            for group in groups:
                group["max_lr"] = self.rate if group["default_config"] else 2 * self.rate
            context.scheduler.step(increment=0)
        facts = {"word": "rates", "rank": torch.distributed.get_rank(), "step": step + 1}
        facts["rates"] = [group["max_lr"] for group in groups]
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps(facts) + "\n")


def configuration(blocks, original=tiny_bridge.configuration):
    config = original(blocks)
    config.optimizer.lr = float(Path("rate.txt").read_text())
    if sys.argv[2:]:
        process_config_with_overrides(config, cli_overrides=sys.argv[2:])
    config.optimizer_config_override_provider = FasterEmbeddings()
    return config


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given.get("enable", True):
        perdure.megatron.enable()
    tiny_bridge.configuration = configuration
    script = import_module("perdure.tests.integrations.megatron.fp8_job") if "recipe" in given else tiny_bridge
    script.main(given, [Rates(*given.pop("lowers", ()))])

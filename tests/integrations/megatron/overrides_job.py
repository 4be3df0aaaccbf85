"""Bridge's recipe `vanilla_gpt`, configured by Bridge's own code for Hydra's overrides.

overrides: the overrides of a job that trains. With None, the script never calls that code, like one with argparse.
cases: instead of training, report what each list of overrides gives after the `plugins`' overrides and perdure's
    conversion. A case may begin with a statement that runs before the overrides, and end with one that runs after them.
"""

import dataclasses
import json
import os
import sys

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports, tiny_bridge

# isort: split
from megatron.bridge.training import config as classes
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.bridge.training.utils.omegaconf_utils import process_config_with_overrides

from perdure.integrations.megatron import overrides
from perdure.protocol.errors import PerdureError

with bridge_imports.stand_ins():
    for package in ("gpt", "gpt.h100", "utils"):
        bridge_imports.enter_package(f"megatron.bridge.recipes.{package}")
    from megatron.bridge.recipes.gpt.vanilla_gpt import vanilla_gpt_pretrain_config

BLOCKS = ("ft", "nvrx_straggler", "inprocess_restart", "train", "rerun_state_machine", "checkpoint", "peft")


def recipe():
    """Return the recipe with the model and the data of tiny_bridge.py."""
    config, tiny = vanilla_gpt_pretrain_config(), tiny_bridge.recipe()
    for name in ("model", "tokenizer", "dataset", "scheduler", "validation", "ddp"):
        setattr(config, name, getattr(tiny, name))
    config.train.train_iters, config.train.global_batch_size = 4, 2
    config.env_vars = {}
    return config


def report(word, **facts):
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps({"word": word, **facts}, default=str) + "\n")


def blocks_of(config):
    blocks = {name: getattr(config, name) for name in BLOCKS}
    return {name: vars(block) if dataclasses.is_dataclass(block) else None for name, block in blocks.items()}


def try_case(case):
    config = vanilla_gpt_pretrain_config()
    names = vars(classes) | {"config": config}
    exec(case.get("before", ""), names)
    if "overrides" in case:
        process_config_with_overrides(config, cli_overrides=case["overrides"])
    exec(case.get("after", ""), names)
    try:
        overrides.complete_overrides(config)
    except PerdureError as error:
        report("case", error=str(error))
    else:
        report("case", **blocks_of(config))


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    os.chdir(given["home"])
    if "cases" in given:
        overrides.watch_overrides()
        for case in given["cases"]:
            try_case(case)
    else:
        perdure.megatron.enable()
        config = recipe()
        if given["overrides"] is not None:
            process_config_with_overrides(config, cli_overrides=given["overrides"])
        pretrain(config, forward_step, callbacks=[tiny_bridge.Faults(given.get("faults", ()))])
        report("configuration", **blocks_of(config))

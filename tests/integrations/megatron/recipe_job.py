"""Trains one of Megatron Bridge's recipes, in the way of Bridge's own launch scripts. It knows nothing of perdure.

    recipe_job.py --recipe vanilla_gpt_pretrain_config train.train_iters=20 model.num_layers=1

It takes the recipe from the installed Bridge, applies the Hydra overrides and the recipe's `env_vars`, and prints the
configuration on rank 0. The ranks append what they have seen to reports.jsonl in the working directory.
"""

# ruff: noqa: E402
import sys
import time

BEGAN_AT = time.time()
IS_PRELOADED = "megatron.bridge.training.pretrain" in sys.modules

import argparse
import hashlib
import json
import os
import signal
from pathlib import Path

import torch
from megatron.bridge import recipes
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.config import apply_environment_variables
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.bridge.training.utils.omegaconf_utils import process_config_with_overrides
from megatron.bridge.utils.common_utils import get_rank_safe

HOLD_S = 600


def report(word, **facts):
    facts |= {"word": word, "pid": os.getpid(), "node": os.environ.get("PERDURE_NODE"), "at": time.time()}
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps(facts) + "\n")


class Events(Callback):
    """Reports the training's start and end, and causes each of the `events` once per working directory."""

    def __init__(self, events):
        self.events = events

    def on_train_start(self, context):
        self.report("begin", context)

    def on_train_end(self, context):
        self.report("end", context)

    def report(self, word, context):
        values = b"".join(each.detach().float().cpu().numpy().tobytes() for each in context.model[0].parameters())
        report(
            word,
            rank=torch.distributed.get_rank(),
            step=context.state.train_state.step,
            weights=hashlib.sha256(values).hexdigest(),
            is_expandable=torch.cuda.memory._snapshot()["allocator_settings"]["expandable_segments"],
        )

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        if self.is_due("raise", step):
            raise RuntimeError("on purpose")
        if self.is_due("kill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.is_due("hold", step):
            deadline = time.monotonic() + HOLD_S
            while not Path(f"release:{step}").exists() and time.monotonic() < deadline:
                time.sleep(0.02)

    def is_due(self, kind, step):
        event = Path(f"{kind}:{torch.distributed.get_rank()}:{step}")
        if event.name not in self.events or event.exists():
            return False
        event.touch()
        return True


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipe", required=True, help="a function of megatron.bridge.recipes")
    parser.add_argument("--event", action="append", default=[], help="raise, kill or hold, as in kill:RANK:STEP")
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE")
    arguments = parser.parse_intermixed_args()

    config = getattr(recipes, arguments.recipe)()
    config = process_config_with_overrides(config, cli_overrides=arguments.overrides)
    apply_environment_variables(config)
    rank = get_rank_safe()
    if rank == 0:
        config.print_yaml()
    report("ready", rank=rank, began_at=BEGAN_AT, is_preloaded=IS_PRELOADED)
    pretrain(config, forward_step, callbacks=[Events(arguments.event)])


if __name__ == "__main__":
    main()

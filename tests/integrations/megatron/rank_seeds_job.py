"""tiny_bridge.py with other random numbers on each data-parallel rank."""

import json
import sys

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback


class RankSeeds(Callback):
    def on_train_start(self, context):
        if context.state.train_state.step == 0:
            torch.manual_seed(torch.distributed.get_rank())


if __name__ == "__main__":
    tiny_bridge.main(json.loads(sys.argv[1]), [RankSeeds()])

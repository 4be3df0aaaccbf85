"""The sweep's trainer for a Megatron Bridge pipeline of two stages. The argument is the number of steps."""

import sys

import sweep_kit

import perdure
from perdure.tests.integrations.megatron import tiny_bridge

BLOCKS = {
    "model": {"pipeline_model_parallel_size": 2},
    "train": {"train_iters": int(sys.argv[1]), "global_batch_size": 2, "micro_batch_size": 1},
    "inprocess_restart": {"enabled": True},
    "validation": {"eval_iters": 0},
    "checkpoint": {"save_interval": 10_000 if sweep_kit.REFERENCE_STEPS else 2, "most_recent_k": 2},
}


class Steps(tiny_bridge.Callback):
    def on_train_step_start(self, context):
        if sweep_kit.begin_step(perdure.current_round(), context.state.train_state.step, context.model[0].parameters()):
            sys.exit(0)


tiny_bridge.main({"blocks": BLOCKS}, callbacks=[Steps()])

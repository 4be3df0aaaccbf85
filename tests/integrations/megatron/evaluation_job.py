"""tiny_bridge.py with faults in its evaluations."""

import json
import os
import signal
import sys

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.checkpoint_io.saving import precautions
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
from megatron.bridge.training.callbacks import Callback


class InEvaluation(Callback):
    def __init__(self, faults):
        self.is_due = tiny_bridge.Faults(faults).is_due

    def on_eval_step_start(self, context):
        step = context.state.train_state.step
        if self.is_due("raise_in_evaluation", step):
            tiny_bridge.wait_for(lambda: "a precaution" in tiny_bridge.JOB_LOG.read_text())
            raise RuntimeError("on purpose")
        if self.is_due("preempt_in_evaluation", step):
            os.kill(os.getpid(), signal.SIGTERM)
            tiny_bridge.wait_for(lambda: "the ranks are not interrupted" in tiny_bridge.JOB_LOG.read_text())


if __name__ == "__main__":
    precautions.pays = lambda stakes: True
    given = json.loads(sys.argv[1])
    tiny_bridge.main(given, [InEvaluation(given["faults"])])

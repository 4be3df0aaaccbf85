"""tiny_bridge.py as a trainer for tests/faults/slow_link.py."""

import json
import os
import sys
import time

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.checkpoint_io.saving import interval
from perdure.tests.integrations.megatron import tiny_bridge

interval.EXTRAPOLATION = 0.001  # `auto` expects so many faults that it saves as often as it can


class CountSteps(tiny_bridge.Callback):
    def on_train_step_end(self, context):
        if os.environ["RANK"] == os.environ["PERDURE_ROUND"] == "0":
            time.sleep(0.8)
            with open("steps", "a") as file:
                file.write(".")


if __name__ == "__main__":
    tiny_bridge.main(json.loads(sys.argv[1]), [CountSteps()])

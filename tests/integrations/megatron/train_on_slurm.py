"""tiny_bridge.py for an installed wheel. The directory of this script must hold copies of tests/ and examples/.

All ranks wait before the steps in the option `hold_before`, once, so that the test can act.
"""

import json
import os
import sys
from pathlib import Path

import perdure.megatron

assert Path(perdure.__file__).is_relative_to(sys.prefix), perdure.__file__
perdure.__path__.append(os.path.dirname(__file__))

from perdure.tests.integrations.megatron import tiny_bridge  # noqa: E402


class Hold(tiny_bridge.Callback):
    def on_train_step_start(self, context):
        step, round = context.state.train_state.step + 1, perdure.current_round()
        held = Path(f"held-{step}-{round.rank}")
        if step in HELD and not held.exists():
            with round.pause(max=300):
                held.write_text(os.environ["SLURMD_NODENAME"])
                tiny_bridge.wait_for(Path(f"continue-{step}").exists)


options = json.loads(sys.argv[1])
HELD = options.pop("hold_before")
tiny_bridge.main(options, [Hold()])

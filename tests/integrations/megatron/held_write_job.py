"""tiny_bridge.py with a held write of step 8. A restarted job restores only once the file `restore` exists."""

import json
import os
import sys
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

INJECTED = Path(__file__).parents[2] / "faults" / "injected"
usual_configuration = tiny_bridge.configuration


def wait_before_restore(model):
    if os.environ["PERDURE_ROUND"] != "0":
        tiny_bridge.wait_for(Path("restore").exists)
    return model


def configuration(blocks):
    config = usual_configuration(blocks)
    config.model.register_pre_wrap_hook(wait_before_restore)
    return config


if __name__ == "__main__":
    # Only the writer process starts from here on, so the ranks keep the stub's `sitecustomize`.
    os.environ.update(PYTHONPATH=f"{INJECTED}{os.pathsep}{os.environ['PYTHONPATH']}", FAULTS_HELD="8")
    tiny_bridge.configuration = configuration
    tiny_bridge.main(json.loads(sys.argv[1]))

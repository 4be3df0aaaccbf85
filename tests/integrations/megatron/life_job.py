"""tiny_bridge.py as a script that takes Bridge's overrides, and trains a tiny Qwen3 into the directory `llama`.

A test copies this file, and edits the copy. Further options:

overrides: words such as "checkpoint.save=null"; further arguments are overrides too
converts: Python code that runs in place of the training
"""

import json
import os
import sys
from types import SimpleNamespace

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports, tiny_bridge

# isort: split
from megatron.bridge.training.utils.omegaconf_utils import process_config_with_overrides

WITHOUT_MODELOPT = {
    "megatron.bridge.training.post_training.checkpointing": SimpleNamespace(has_modelopt_state=lambda path: False),
    "modelopt.torch.quantization.utils": SimpleNamespace(is_quantized=lambda model: False),
}
"""The converter asks ModelOpt, which the tests' environment lacks, whether the model is quantized."""


def configuration(blocks, original=tiny_bridge.configuration):
    config = original(blocks)
    config.model = tiny_bridge.hugging_face_model("qwen")
    config.checkpoint.save = config.checkpoint.load = os.path.abspath("llama")
    # The edits go here.
    return process_config_with_overrides(config, cli_overrides=overrides)


class Faults(tiny_bridge.Faults):
    def on_train_step_end(self, context):
        self.report("step", context)


def convert(code):
    tiny_bridge.hugging_face_model("qwen")  # imports the converter
    converter = sys.modules["megatron.bridge.models.conversion.auto_bridge"]
    sys.modules["megatron.bridge"].AutoBridge = converter.AutoBridge
    sys.modules.update(WITHOUT_MODELOPT)
    with bridge_imports.stand_ins():
        exec(code, {})


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    overrides = [*given.pop("overrides", []), *sys.argv[2:]]
    if given.get("enable", True):
        perdure.megatron.enable()
    tiny_bridge.configuration = configuration
    tiny_bridge.Faults = Faults
    if "converts" in given:
        convert(given["converts"])
    else:
        tiny_bridge.main(given)

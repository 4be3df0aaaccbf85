"""tiny_bridge.py with the layers' numbers in `model.transformer`, as in most of Bridge's recipes.

The option `model` has further fields of that block. Rank 0 appends each step that it has trained to the file `steps`.
"""

import json
import sys

from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
from megatron.bridge.models.gpt.model_config import BridgeGPTModelConfig
from megatron.bridge.models.transformer_config import TransformerConfig
from megatron.bridge.training.callbacks import Callback

LAYERS = {"num_layers": 1, "hidden_size": 32, "num_attention_heads": 4, "transformer_impl": "local"}
UNFUSED = ("masked_softmax_fusion", "cross_entropy_loss_fusion", "gradient_accumulation_fusion", "persist_layer_norm")


class Steps(Callback):
    def on_train_step_end(self, context):
        if torch.distributed.get_rank() == 0:
            with open("steps", "a") as file:
                file.write(f"{context.state.train_state.step + 1}\n")


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    fields = LAYERS | dict.fromkeys(UNFUSED, False) | options.pop("model")
    usual_recipe = tiny_bridge.recipe

    def recipe():
        config = usual_recipe()
        config.model = BridgeGPTModelConfig(transformer=TransformerConfig(**fields), seq_length=16, vocab_size=256)
        return config

    tiny_bridge.recipe = recipe
    tiny_bridge.main(options, [Steps()])

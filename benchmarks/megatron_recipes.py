"""Counts how many of Megatron Bridge's pretraining recipes for 32 or more GPUs get perdure's writer.

    tests/stubcuda/run build/cuda/bin/python benchmarks/megatron_recipes.py

Each recipe is built by Bridge's own function, and judged by the functions that judge a job's options. No recipe is
trained, and a generic GPT stands in for each configuration on the Hugging Face Hub. So the counts are upper limits.
"""

import logging
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

from perdure.integrations.megatron.bridge.checkpointing import _objection_to_default
from perdure.integrations.megatron.checkpoints.option import uncovered_field
from perdure.tests.integrations.megatron import bridge_imports

RECIPES = "megatron.bridge.recipes"
MIN_GPUS = 32
LAYERS = {"deepseek_v4_flash": 43, "deepseek": 61, "kimi_k2": 61, "glm5": 78}
"""The depth of the models whose recipes check it against their pipeline's layout."""
UNSEEN = """
These are upper limits. Without the built model, this script cannot see the options that a model's family sets, a
module's extra state, weights that a checkpoint converts, or shared weights that ranks split differently."""


def large_recipes() -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each recipe. Its name says how many GPUs it is for."""
    root = Path(sys.modules[RECIPES].__path__[0])
    for path in sorted(root.rglob("*.py")):
        module = ".".join([RECIPES, *path.relative_to(root).with_suffix("").parts])
        for name, gpus in re.findall(r"^def ([a-z]\w*_pretrain_(\d+)gpu\w*_config)\(", path.read_text(), re.MULTILINE):
            if int(gpus) >= MIN_GPUS:
                yield module, name


def build(module: str, name: str) -> Any:
    layers = next((count for family, count in LAYERS.items() if name.startswith(family)), 96)
    provider = sys.modules["megatron.bridge.models"].GPTModelProvider
    model = provider(num_layers=layers, hidden_size=1024, num_attention_heads=16, vocab_size=1024)
    hub = mock.MagicMock()
    hub.get_model_config.return_value = model
    hub.to_megatron_provider.return_value = model
    auto_bridge = import_module("megatron.bridge.models.conversion.auto_bridge").AutoBridge
    for package in ("megatron.bridge", "megatron.bridge.models"):
        vars(sys.modules[package]).update(AutoBridge=auto_bridge)
    with bridge_imports.stand_ins(), mock.patch.object(auto_bridge, "from_hf_pretrained", return_value=hub):
        return getattr(import_module(module), name)()


def objections(config: Any) -> tuple[str | None, str | None]:
    """Return why the recipe keeps Bridge's writer by default, and why it does with `megatron_untested`."""
    with mock.patch.dict("os.environ", PERDURE_MEGATRON_UNTESTED="true"):
        always = _objection_to_default(config, None)
    precision = import_module("megatron.bridge.training.mixed_precision").get_mixed_precision_config(
        config.mixed_precision
    )
    precision.setup(config.model, config.optimizer, config.ddp)
    if not config.checkpoint.save:
        always = "the recipe saves no checkpoints"
    elif precision.fp8 and precision.fp8_recipe == "delayed":  # a job finds this in its state
        always = "delayed scaling"
    return always or uncovered_field(config), always


def main() -> None:
    logging.disable(logging.WARNING)
    built: list[tuple[str | None, str | None]] = []
    for module, name in large_recipes():
        try:
            config = build(module, name)
        except Exception as error:
            print(f"{name}: not counted, because it cannot be built here: {error}")
            continue
        by_default, always = objections(config)
        built.append((by_default, always))
        print(f"{name}: {by_default or 'gets the writer'}")
    print(f"\nBy default: {sum(not why for why, _ in built)} of {len(built)} recipes")
    print(f"With --megatron-untested: {sum(not why for _, why in built)} of {len(built)} recipes")
    print(UNSEEN)


if __name__ == "__main__":
    main()

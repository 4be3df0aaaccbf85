"""Counts how many of Megatron Bridge's recipes get perdure's writer and standby checkpoints with default settings.

    tests/stubcuda/run build/cuda/bin/python benchmarks/megatron_recipes.py

For Bridge 0.6, which NVIDIA's container has, put `PYTHONPATH=build/packages/cuda/bridge-0.6` before that command.

Each recipe is built by Bridge's own function, and judged by the functions that judge a job's options. No recipe is
trained, and a generic GPT stands in for each configuration on the Hugging Face Hub. So the counts are upper limits.
Bridge's `perf_recipes` are benchmarks that save nothing, so they get a directory and an interval first.
"""

import logging
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from perdure.integrations.megatron.bridge.checkpointing import _objection_to_default, _standby_support
from perdure.integrations.megatron.checkpoints.writer_choice import uncovered_field
from perdure.tests.integrations.megatron import bridge_imports

RECIPES = "megatron.bridge.recipes"
PERF_RECIPES = "megatron.bridge.perf_recipes"
LAYERS = {"deepseek_v4_flash": 43, "deepseek": 61, "kimi_k2": 61, "glm5": 78}
"""The depth of the models whose recipes check it against their pipeline's layout."""
UNSEEN = """
These are upper limits. Without the built model, this script cannot see the options that a model's family sets, a
module's extra state, weights that a checkpoint converts, or shared weights that ranks split differently."""


def recipes_in(package: str) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each recipe. Unlike a helper's, its name has a number of GPUs."""
    root = Path(sys.modules[package].__path__[0])
    for path in sorted(root.rglob("*.py")):
        module = ".".join([package, *path.relative_to(root).with_suffix("").parts])
        for name in re.findall(r"^def ([a-z]\w*_\d+gpu\w*_config)\(", path.read_text(), re.MULTILINE):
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


class Verdict(NamedTuple):
    """Why a recipe lacks each of these, or None if it has it."""

    writer: str | None
    untested_writer: str | None
    default_standbys: str | None


TITLES = Verdict(
    writer="perdure's writer by default",
    untested_writer="perdure's writer with --megatron-untested",
    default_standbys="Standby checkpoints by default",
)


def judge(config: Any) -> Verdict:
    if not config.checkpoint.save:
        return Verdict(*["the recipe saves no checkpoints"] * len(TITLES))
    precision = import_module("megatron.bridge.training.mixed_precision").get_mixed_precision_config(
        config.mixed_precision
    )
    precision.setup(config.model, config.optimizer, config.ddp)
    with mock.patch.dict("os.environ", PERDURE_MEGATRON_UNTESTED="true"):
        untested_writer = _objection_to_default(config, None)
    if precision.fp8 and precision.fp8_recipe == "delayed":  # a job finds this in its state
        untested_writer = "delayed scaling"
    writer = untested_writer or uncovered_field(config)
    if writer is None:
        return Verdict(None, None, None)
    support = _standby_support(config, None)
    by_default = support.obstacle
    if support.needs_request:
        by_default = "they need --standby-interval"
    return Verdict(writer, untested_writer, by_default)


def judge_package(package: str) -> Iterator[Verdict]:
    for module, name in recipes_in(package):
        try:
            config = build(module, name)
        except Exception as error:
            print(f"{name}: not counted, because it cannot be built here: {error}")
            continue
        if package == PERF_RECIPES:
            config.checkpoint.save = "checkpoints"
            config.checkpoint.save_interval = 2000
        verdict = judge(config)
        print(f"{name}: {verdict.writer or 'gets the writer'}; standby checkpoints: {verdict.default_standbys or 'on'}")
        yield verdict


def main() -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"
    logging.disable(logging.WARNING)
    bridge_imports.enter_package(PERF_RECIPES)
    by_package = {package: list(judge_package(package)) for package in (RECIPES, PERF_RECIPES)}
    for package, verdicts in by_package.items():
        print(f"\n{package}")
        for title, reasons in zip(TITLES, zip(*verdicts, strict=True), strict=True):
            print(f"{title}: {reasons.count(None)} of {len(verdicts)} recipes")
        for reason, count in Counter(filter(None, (verdict.default_standbys for verdict in verdicts))).most_common():
            print(f"    {count} have none: {reason}")
    print(UNSEEN)


if __name__ == "__main__":
    main()

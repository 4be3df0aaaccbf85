"""Completes what Hydra's overrides do to a configuration of Megatron Bridge.

A recipe leaves its optional blocks at None. An override such as `++ft.enable_ft_package=True` then makes the block a
plain dict, which is converted here.

The NeMo-Run plugins pass their overrides in a variable, because Hydra refuses them for such a block, and argparse
refuses them altogether. They take effect where the script applies its own overrides, so that its later code sees them
and may change them. Those that have not taken effect by `pretrain()` are applied there.
"""

import os
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from typing import Any

from ...protocol.control.script_requests import PLUGIN_OVERRIDES
from ...protocol.patching.patches import PERMANENT
from ...worker_runtime.training.job_requests import refuse_script

CONFIG = "megatron.bridge.training.config"
OVERRIDE_CODE = "megatron.bridge.training.utils.omegaconf_utils"
CLASSES = {
    "ft": "FaultToleranceConfig",
    "nvrx_straggler": "NVRxStragglerDetectionConfig",
    "inprocess_restart": "InProcessRestartConfig",
}
"""The class of each optional block that perdure serves."""
SPELLINGS = {
    "peft": "'++peft={_target_:megatron.bridge.peft.lora.LoRA,dim:32}'",
    "mixed_precision": "mixed_precision=bf16_mixed",
}
"""The other optional blocks that perdure reads, each with an override that works. Their fields imply no one value."""

OPTIONAL_INTERNALS = ("_target_",)  # Hydra's key for the class of a block

_applied_early: set[str] = set()
"""The plugins' overrides that have taken effect together with the script's own, since the last `pretrain()`."""


@cache
def watch_overrides() -> None:
    """Apply the plugins' overrides whenever Bridge has applied the script's. This does not import Bridge."""

    def apply_overrides(original: Any, config_obj: Any, *args: Any, **kwargs: Any) -> None:
        original(config_obj, *args, **kwargs)
        for path, value in _plugin_overrides().items():
            name, _, field = path.partition(".")
            block = getattr(config_obj, name, None)
            if is_dataclass(block):
                setattr(block, field, value)
                _applied_early.add(path)

    def patch(module: object) -> None:
        if hasattr(module, "apply_overrides"):
            PERMANENT.wrap(module, "apply_overrides", apply_overrides, also_in=("megatron", "__main__"))

    if _plugin_overrides():
        PERMANENT.when_imported(OVERRIDE_CODE, patch)


def complete_overrides(config: Any) -> None:
    """Convert the blocks that are dicts, and apply the plugins' remaining overrides. Raises ScriptRefused."""
    for name, spelling in SPELLINGS.items():
        if isinstance(given := getattr(config, name, None), Mapping):
            raise refuse_script(
                f"{name} = {given} is a plain dict, which Megatron Bridge cannot use: set the whole block, as with "
                f"the override {spelling}"
            )
    for name in CLASSES:
        given: Any = getattr(config, name, None)
        if hasattr(given, "keys"):
            setattr(config, name, _build(name, given))
    for path, value in _plugin_overrides().items():
        name, _, field = path.partition(".")
        if path in _applied_early:
            continue
        if getattr(config, name) is None:
            setattr(config, name, _build(name, {}))
        setattr(getattr(config, name), field, value)
    _applied_early.clear()


def _build(name: str, given: Mapping[str, object]) -> object:
    """Return the block `name` with the `given` fields, and Bridge's defaults for the others."""
    block_class = getattr(import_module(CONFIG), CLASSES[name])
    known = [field.name for field in fields(block_class)]
    # Bridge leaves `_target_` in the dict if it could not build the block from it.
    values = {key: value for key, value in given.items() if key != "_target_"}
    for key, value in values.items():
        if key not in known:
            raise refuse_script(
                f"{name}.{key} = {value!r}: {CLASSES[name]} has no such field; write ++{name}.FIELD=VALUE with one of "
                f"{', '.join(known)}"
            )
    return block_class(**values)


def _plugin_overrides() -> dict[str, bool]:
    """Return the value of each field that the plugins set, by a path such as `ft.calc_ft_timeouts`."""
    overrides = (word.partition("=") for word in os.environ.get(PLUGIN_OVERRIDES, "").split(",") if word)
    return {path: value == "true" for path, _, value in overrides}

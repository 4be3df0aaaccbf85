"""Recognises DeepSpeed's engines, without importing DeepSpeed or torch."""

import sys
from typing import Any
from weakref import WeakSet

ENGINE_MODULE = "deepspeed.runtime.engine"

ROUND_ENGINES: "WeakSet[Any]" = WeakSet()
"""The engines that the running round has created. The runtime adds them, and destroys them after the round."""


def is_engine(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get(ENGINE_MODULE), "DeepSpeedEngine", ()))


def is_wrapping_optimizer(value: object) -> bool:
    """Whether `value` is one of DeepSpeed's optimizers that keep master weights and wrap an ordinary optimizer."""
    return isinstance(value, getattr(sys.modules.get("deepspeed.runtime.base_optimizer"), "DeepSpeedOptimizer", ()))


def members_of(engine: Any) -> dict[str, Any]:
    """Return the optimizers and the scheduler that are saved with an engine, by their roles."""
    members = {
        "optimizer": engine.optimizer,
        "inner_optimizer": getattr(engine.optimizer, "optimizer", None),
        "given_optimizer": engine.__dict__.get("basic_optimizer"),
        "scheduler": engine.lr_scheduler,
    }
    return {role: each for role, each in members.items() if hasattr(each, "state_dict")}

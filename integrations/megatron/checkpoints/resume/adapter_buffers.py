"""Finds the routers' buffers that training changes, and that Bridge leaves out of a checkpoint of adapters.

Megatron balances the experts by updating these buffers after each backward pass, even in a frozen router. Bridge's
filter for PEFT drops `expert_bias` up to version 0.6, and the buffers of quantile balancing also in later versions.
The repeated steps of a resume hardly show that loss, so the names are passed through the installed filter.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any

from .....protocol.optional.switches import RESUME_CHECK
from .....protocol.reports.resume_check import Comparison
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.training.runtime_notes import report_inexact_resumes
from ...protocols import TrainContext
from ...settings import warn_once
from ..collectives import first_of_any_rank
from ..framework import Framework
from ..perdure_writer.version_checks import CHECKPOINTING

_KEEP = "keep it by overriding adapter_key_filter in a subclass of your PEFT class"
_KEEP_OR_FREEZE_BIAS = "use Bridge 0.7 or later, or set model.moe_router_bias_update_rate=0"


def check_adapter_buffers(round: Round, framework: Framework, context: TrainContext) -> None:
    """Warn of such a buffer, and call the round's resume not exact. This is a collective call in a job with PEFT."""
    if framework.config.peft is None:
        return
    # Rank 0's stage may have no experts.
    dropped = first_of_any_rank(_first_dropped(framework.config, context.model))
    if dropped is None:
        return
    name, fix = dropped
    why = f"training changes {name}, but Bridge's checkpoints of adapters leave it out"
    warn_once(round, f"{why}, so no resume is exact: {fix}")
    if round.rank == 0:
        report_inexact_resumes(why)
    if framework.step:
        current_check().note_inexact(why, Comparison.OTHER_STATE)


@RESUME_CHECK.tolerant()
def _first_dropped(config: Any, model: list[Any]) -> tuple[str, str] | None:
    """Return the name of a dropped buffer, and the remedy."""
    bridge = import_module(CHECKPOINTING)
    fixes: dict[str, str] = {}
    for chunk in bridge.unwrap_model(model):
        for path, module in chunk.named_modules():
            for name, fix in _updated_buffers(module, config.model):
                fixes[f"{path}.{name}"] = fix
    kept = bridge.apply_peft_adapter_filter_to_state_dict({"model": dict(fixes)}, config.peft)["model"]
    return next(((name, fix) for name, fix in fixes.items() if name not in kept), None)


def _updated_buffers(module: Any, options: object) -> Iterator[tuple[str, str]]:
    """Yield the buffers that Megatron's `finalize_model_grads` changes in `module`, each with its remedy."""
    if not module.training:
        return
    buffers = dict(module.named_buffers(recurse=False))
    if "qb_beta" in buffers and getattr(options, "moe_router_quantile_balancing_ema", 0) != 1:
        yield "qb_beta", f"{_KEEP}, or set model.moe_router_quantile_balancing_ema=1"
    if getattr(module, "frozen_expert_bias", False):
        return
    if "qb_bin_bounds" in buffers:
        yield "qb_bin_bounds", _KEEP
        yield "expert_bias", _KEEP
    elif "expert_bias" in buffers and getattr(options, "moe_router_bias_update_rate", 0):
        yield "expert_bias", _KEEP_OR_FREEZE_BIAS

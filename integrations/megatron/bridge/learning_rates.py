"""Lets Bridge load an optimizer's state after the configured learning rate has changed.

Megatron finds the saved version of a parameter group by its options, which include its rates. So the load fails before
`override_opt_param_scheduler` can take effect. Here the saved groups get the configured rates first.

Groups that differ only in their rates are paired in their order. A pairing decides only about a group's options,
because the checkpoint has the moments by parameter.

With that option, Bridge 0.7 also gives `optimizer.lr` to every group after a load. Here a group keeps its own rates.
"""

import inspect
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ....protocol.patching.patches import Call, Patches, argument
from ....worker_runtime import Round
from ....worker_runtime.resume_check.check import current_check
from ....worker_runtime.training.job_requests import refuse_script

OPTIMIZERS = "megatron.core.optimizer.optimizer"
LOADERS = {
    OPTIMIZERS: ("Float16OptimizerWithFloat16Params", "FP32Optimizer"),
    "megatron.core.optimizer.distrib_optimizer": ("DistributedOptimizer",),
}
"""The classes whose `load_state_dict` matches groups. The other optimizers delegate to these, or match none."""
RATES = {"max_lr": "optimizer.lr", "min_lr": "optimizer.min_lr"}
"""The keys of a group, and the options from which most groups get them."""
OVERRIDE = "scheduler.override_opt_param_scheduler"
CHECKPOINTING = "megatron.bridge.training.checkpointing"
OPTIONAL_INTERNALS = ("_restore_scheduler_runtime_overrides",)

Group = dict[str, Any]


def follow_configured_rates(patches: Patches, round: Round, config: Any) -> None:
    """Let each load of an optimizer accept the configured rates, or refuse them with a reason, until `patches` ends."""
    keys: Sequence[str] = getattr(sys.modules.get(OPTIMIZERS), "param_group_identifier_keys", ())
    if not keys:
        return

    def before_load(call: Call) -> None:
        state = call.get(1, "state_dict")
        saved = state.get("optimizer", state).get("param_groups")
        if not saved:  # Megatron-FSDP stores its groups by parameter, and matches none
            return
        built = call.args[0].optimizer.param_groups
        check = current_check()
        if not config.scheduler.override_opt_param_scheduler:
            refuse_other_rates(built, saved, keys)
        elif change := take_rates(built, saved, keys):
            if round.rank == 0 and not check.has_new_rates:  # a model with experts has several optimizers
                round.log(f"Bridge continues with another learning rate, and keeps the optimizer's state: {change}")
            check.has_new_rates = True

    for module, names in LOADERS.items():
        for name in names:
            if optimizer_class := getattr(sys.modules.get(module), name, None):
                patches.intercept(optimizer_class, "load_state_dict", before_load)
    keep_own_rates(patches, sys.modules.get(CHECKPOINTING))


def keep_own_rates(patches: Patches, checkpointing: Any) -> None:
    """Keep the rates of the groups that have their own, if this version of Bridge would overwrite them at a load."""
    apply_override = getattr(checkpointing, "_restore_scheduler_runtime_overrides", None)
    if apply_override is not None and "built_lr_bounds" not in inspect.signature(apply_override).parameters:
        patches.wrap(checkpointing, "_restore_scheduler_runtime_overrides", _apply_to_default_groups)


def _apply_to_default_groups(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    optimizer = argument(original, "optimizer", args, kwargs)
    scheduler = argument(original, "scheduler", args, kwargs)
    if optimizer is None or scheduler is None or getattr(optimizer, "is_stub_optimizer", False):
        original(*args, **kwargs)
        return
    groups = [group for group in optimizer.param_groups if not group.get("default_config", True)]
    # After `take_rates`, the loaded groups have the rates with which the script has built them.
    own_rates = [{key: group[key] for key in RATES if key in group} for group in groups]
    original(*args, **kwargs)
    for group, rates in zip(groups, own_rates, strict=True):
        group.update(rates)
    scheduler.step(increment=0)


def take_rates(built: list[Group], saved: list[Group], keys: Sequence[str]) -> str:
    """Give the saved groups the rates of the built ones, and describe the first change. Raises ScriptRefused.

    keys: the options by which Megatron matches groups.
    """
    changes: list[str] = []
    for own, candidates in _with_other_rates(built, saved, keys):
        if len(own) != len(candidates):
            raise refuse_script(
                f"the optimizer has groups with the learning rates {_listed(own)}, where the checkpoint has "
                f"{_listed(candidates)}. A training can change the rates of its groups, but not their number: keep "
                "rates different that were different, and equal that were equal"
            )
        for group, candidate in zip(own, candidates, strict=True):
            changes += _differences(group, candidate)
            candidate.update({key: group[key] for key in RATES if key in group})
    return changes[0] if changes else ""


def refuse_other_rates(built: list[Group], saved: list[Group], keys: Sequence[str]) -> None:
    """Raise ScriptRefused if Megatron would miss a group because of its rates."""
    if RATES.keys().isdisjoint(keys):  # an earlier Megatron, whose scheduler compares the rates
        return
    for own, candidates in _with_other_rates(built, saved, keys):
        pairs = zip(own, candidates, strict=False)
        changes = [change for group, candidate in pairs for change in _differences(group, candidate)]
        change = changes[0] if changes else f"the optimizer has more groups, with the rates {_listed(own)}"
        raise refuse_script(
            f"{change}. Bridge accepts another learning rate only with {OVERRIDE}=True: set that, with "
            "scheduler.use_checkpoint_opt_param_scheduler=False, or restore the rate. Then launch the job again"
        )


def _with_other_rates(
    built: list[Group], saved: list[Group], keys: Sequence[str]
) -> Iterator[tuple[list[Group], list[Group]]]:
    """Yield the built and the saved groups that agree in all but their rates, if a built one has new rates."""
    saved_by_options = _by_options(saved, keys)
    for options, own in _by_options(built, keys).items():
        candidates = saved_by_options.get(options)
        if candidates and not set(map(_rates, own)) <= set(map(_rates, candidates)):
            yield own, candidates


def _by_options(groups: list[Group], keys: Sequence[str]) -> dict[tuple[object, ...], list[Group]]:
    found = defaultdict[tuple[object, ...], list[Group]](list)
    for group in groups:
        found[tuple(_option(group, key) for key in keys if key not in RATES)].append(group)
    return found


def _option(group: Group, key: str) -> object:
    """NeMo has saved some options under other names, and a checkpoint lacks the flags that came after it."""
    value = group.get(key, group.get(f"pre_{key}"))
    return bool(value) if key.startswith("is_") else value


def _rates(group: Group) -> tuple[object, ...]:
    return tuple(group.get(key) for key in RATES)


def _differences(group: Group, saved: Group) -> list[str]:
    differences: list[str] = []
    for key, option in RATES.items():
        if group.get(key) != saved.get(key):
            name = option if group.get("default_config", True) else f"the {key} of a parameter group"
            differences.append(f"{name} is {group.get(key)}, and the checkpoint has {saved.get(key)}")
    return differences


def _listed(groups: list[Group]) -> str:
    return ", ".join(str(group.get("max_lr")) for group in groups)

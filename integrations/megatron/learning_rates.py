"""Lets Megatron load an optimizer's state after the configured learning rate has changed.

Megatron finds the saved version of a parameter group by its options, which include its rates. So the load fails before
`override_opt_param_scheduler` can take effect. Here the saved groups get the configured rates first.

Groups that differ only in their rates are paired in their order. A pairing decides only about a group's options,
because the checkpoint has the moments by parameter.

With that option, Bridge 0.7 and Megatron-LM also give `optimizer.lr` to every group after a load. Here a group keeps
its own rates.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ...protocol.patching.patches import Call, Patches, imported_value
from ...worker_runtime import Round
from ...worker_runtime.resume_check.check import current_check
from .checkpoints.framework import Framework
from .checkpoints.job_save import ConfigurationMismatch
from .checkpoints.resume.refusals import is_megatrons_objection, option_name

OPTIMIZERS = "megatron.core.optimizer.optimizer"
LOADERS = {
    OPTIMIZERS: ("Float16OptimizerWithFloat16Params", "FP32Optimizer"),
    "megatron.core.optimizer.distrib_optimizer": ("DistributedOptimizer",),
}
"""The classes whose `load_state_dict` matches groups. The other optimizers delegate to these, or match none."""
SCHEDULERS = "megatron.core.optimizer_param_scheduler"
RATES = {"max_lr": "optimizer.lr", "min_lr": "optimizer.min_lr"}
"""The keys of a group, and the options from which most groups get them."""

Group = dict[str, Any]


def follow_configured_rates(patches: Patches, round: Round, framework: Framework) -> None:
    """Let each load accept the configured rates and schedule, or refuse them with a reason, until `patches` ends."""
    config: Any = framework.config
    keys: Sequence[str] = getattr(sys.modules.get(OPTIMIZERS), "param_group_identifier_keys", ())

    def before_load(call: Call) -> None:
        state = call.get(1, "state_dict")
        saved = state.get("optimizer", state).get("param_groups")
        if not keys or not saved:  # Megatron-FSDP stores its groups by parameter, and matches none
            return
        built = call.args[0].optimizer.param_groups
        check = current_check()
        if not config.scheduler.override_opt_param_scheduler:
            refuse_other_rates(built, saved, keys, framework)
        elif change := take_rates(built, saved, keys, framework):
            if round.rank == 0 and not check.has_new_rates:  # a model with experts has several optimizers
                text = f"{framework.name} continues with another learning rate, and keeps the optimizer's state"
                round.log(f"{text}: {change}")
            check.has_new_rates = True

    for module, names in LOADERS.items():
        for name in names:
            if optimizer_class := getattr(sys.modules.get(module), name, None):
                patches.intercept(optimizer_class, "load_state_dict", before_load)
    if scheduler_class := imported_value(SCHEDULERS, "OptimizerParamScheduler"):
        follow_schedule(patches, framework, scheduler_class)


def follow_schedule(patches: Patches, framework: Framework, scheduler_class: type) -> None:
    """Name the fix if a scheduler refuses its saved state, and keep the rates of the groups that have their own."""
    own_rates: list[tuple[Any, Group, Group]] = []

    def load_state_dict(original: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any) -> None:
        try:
            original(scheduler, *args, **kwargs)
        except AssertionError as error:
            if scheduler.override_opt_param_scheduler or not is_megatrons_objection(error):
                raise
            raise _needs_override(f"the schedule differs from the checkpoint's ({error})", framework) from error
        if not scheduler.override_opt_param_scheduler:
            return
        # The optimizer has been loaded, and `take_rates` has left it the rates with which the script has built it.
        for group in getattr(scheduler.optimizer, "param_groups", ()):
            if not group.get("default_config", True):
                own_rates.append((scheduler, group, _rates_by_key(group)))

    def load_checkpoint(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            result = original(*args, **kwargs)
            for scheduler, group, rates in own_rates:
                if _rates_by_key(group) != rates:
                    group.update(rates)
                    scheduler.step(increment=0)
            return result
        finally:
            own_rates.clear()

    patches.wrap(scheduler_class, "load_state_dict", load_state_dict)
    if hasattr(framework.checkpointing, "load_checkpoint"):
        patches.wrap(framework.checkpointing, "load_checkpoint", load_checkpoint, also_in=("megatron", "__main__"))


def take_rates(built: list[Group], saved: list[Group], keys: Sequence[str], framework: Framework) -> str:
    """Give the saved groups the rates of the built ones, and describe the first change. Raises ConfigurationMismatch.

    keys: the options by which Megatron matches groups.
    """
    changes: list[str] = []
    for own, candidates in _with_other_rates(built, saved, keys):
        if len(own) != len(candidates):
            raise ConfigurationMismatch(
                f"the optimizer has groups with the learning rates {_listed(own)}, where the checkpoint has "
                f"{_listed(candidates)}. A training can change the rates of its groups, but not their number: keep "
                "rates different that were different, and equal that were equal"
            )
        for group, candidate in zip(own, candidates, strict=True):
            changes += _differences(group, candidate, framework)
            candidate.update(_rates_by_key(group))
    return changes[0] if changes else ""


def refuse_other_rates(built: list[Group], saved: list[Group], keys: Sequence[str], framework: Framework) -> None:
    """Raise ConfigurationMismatch if Megatron would miss a group because of its rates."""
    if RATES.keys().isdisjoint(keys):  # an earlier Megatron, whose scheduler compares the rates
        return
    for own, candidates in _with_other_rates(built, saved, keys):
        pairs = zip(own, candidates, strict=False)
        changes = [change for group, candidate in pairs for change in _differences(group, candidate, framework)]
        change = changes[0] if changes else f"the optimizer has more groups, with the rates {_listed(own)}"
        raise _needs_override(change, framework)


def _needs_override(change: str, framework: Framework) -> ConfigurationMismatch:
    override = option_name(framework, "scheduler.override_opt_param_scheduler")
    opposite = option_name(framework, "scheduler.use_checkpoint_opt_param_scheduler")
    return ConfigurationMismatch(
        f"{change}. {framework.name} accepts another learning rate or schedule only with {override}: turn that on "
        f"and {opposite} off, or restore the earlier value"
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


def _rates_by_key(group: Group) -> Group:
    return {key: group[key] for key in RATES if key in group}


def _differences(group: Group, saved: Group, framework: Framework) -> list[str]:
    differences: list[str] = []
    for key, option in RATES.items():
        if group.get(key) != saved.get(key):
            name = f"the {key} of a parameter group"
            if group.get("default_config", True):
                name = option_name(framework, option)
            differences.append(f"{name} is {group.get(key)}, and the checkpoint has {saved.get(key)}")
    return differences


def _listed(groups: list[Group]) -> str:
    return ", ".join(str(group.get("max_lr")) for group in groups)

"""Reads and writes Megatron-LM's options, wherever the installed version keeps them.

Megatron-LM is moving its options from flat arguments into blocks like Bridge's. Recent versions have both, and each
version reads some options from one and some from the other.
"""

from argparse import ArgumentParser
from functools import cache
from importlib import import_module
from types import SimpleNamespace
from typing import Any, cast

from ..options.built import BuiltOptions
from ..options.kept import KEPT_OPTIONS
from ..options.selection import ARGUMENTS, EARLY, EARLY_FIELDS, OTHER_GROUPS
from ..protocols import Config

TRAINING = "megatron.training"
OPTIONAL_INTERNALS = ("_action_groups", "_group_actions")  # of argparse
NEGATED = ("load_optim", "load_rng", "save_optim", "save_rng")
"""The fields whose arguments have the prefix `no_`."""
RENAMED = {"check_for_nan_in_loss": "check_for_nan_in_loss_and_grad"}
SAME_BLOCKS = (
    *("train", "validation", "optimizer", "scheduler", "checkpoint", "rerun_state_machine"),
    *("ddp", "dist", "rng", "logger"),
)
"""The blocks that have the same name in both frameworks."""

_early_arguments = SimpleNamespace()
"""See `EARLY`. Empty unless the script has validated its arguments."""


class MegatronOptions:
    """A view with Bridge's field names. It reads `block` in preference to `args`, and writes to both."""

    _args: object
    _block: object

    def __init__(self, args: object, block: object) -> None:
        vars(self).update(_args=args, _block=block)

    def __getattr__(self, name: str) -> Any:
        if hasattr(self._block, name):
            return getattr(self._block, name)
        return (
            not getattr(self._args, f"no_{name}") if name in NEGATED else getattr(self._args, RENAMED.get(name, name))
        )

    def __setattr__(self, name: str, value: object) -> None:
        if hasattr(self._block, name):
            setattr(self._block, name, value)
        if name in NEGATED:
            setattr(self._args, f"no_{name}", not value)
        else:
            setattr(self._args, RENAMED.get(name, name), value)


def as_bridge_config(args: object, container: object) -> Config:
    """Return views with the blocks of Bridge's `ConfigContainer`. Before 0.21, `container` lacks some blocks."""
    blocks = {name: getattr(container, name, None) for name in SAME_BLOCKS}
    blocks["model"] = getattr(getattr(container, "model", None), "transformer", None)
    blocks["dataset"] = getattr(getattr(container, "data", None), "dataloader", None)
    blocks["ft"] = getattr(container, "fault_tolerance", None)
    views = {name: MegatronOptions(args, block) for name, block in blocks.items()}
    return cast(Config, SimpleNamespace(peft=None, **views))


def built_options(args: Any, container: object) -> BuiltOptions:
    """Return the options that the job keeps. args: validated, so that the values derived there are put back too."""
    roots = {f"{EARLY}.": _early_arguments, f"{ARGUMENTS}.": args, "": container}
    return BuiltOptions(roots, as_bridge_config(args, container).checkpoint, args.world_size, _other_arguments())


def put_back_early(args: Any) -> None:
    """Put back the arguments from which the script is about to build objects. It may change them again afterwards."""
    arguments = cast(dict[str, Any], vars(args))
    early = vars(_early_arguments)
    early.update({name: value for name, value in arguments.items() if EARLY_FIELDS.search(name)})
    KEPT_OPTIONS.put_back(BuiltOptions({f"{EARLY}.": _early_arguments}, None, args.world_size, _other_arguments()))
    arguments.update(early)


@cache
def _other_arguments() -> frozenset[str]:
    """Return the names of the arguments for logs, checkpoints, restarts and the like."""
    parser = import_module(f"{TRAINING}.arguments").add_megatron_arguments(ArgumentParser())
    groups = (group for group in parser._action_groups if OTHER_GROUPS.search(group.title or ""))
    return frozenset(action.dest for group in groups for action in group._group_actions)


def global_variable(name: str) -> Any:
    """Return one of Megatron-LM's global variables, or None if it is unset or this version lacks it."""
    return getattr(import_module(f"{TRAINING}.global_vars"), name, None)

"""Reads and writes Megatron-LM's options, wherever the installed version and the script keep them.

A recipe has only a configuration container, whose blocks are like Bridge's. A command-line script has flat arguments
too, and each version reads some options from the arguments and some from the container.
"""

from argparse import ArgumentParser
from functools import cache, reduce
from importlib import import_module
from types import SimpleNamespace
from typing import Any, cast

from ....protocol.patching.patches import fields_of
from ..data_order import first_world_size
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
PLACES = {"model": "model.transformer", "dataset": "data.dataloader", "ft": "fault_tolerance"}
"""Where the container has Bridge's other blocks."""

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


class _Blocks:
    """The container's blocks by Bridge's names. Each use looks them up, because Megatron's set-up replaces some."""

    def __init__(self, args: object, container: object) -> None:
        self._args = args
        self._container = container

    def __getattr__(self, name: str) -> Any:
        if name == "peft":
            return self._find("model.peft")
        if name == "mixed_precision":
            return self._find(name)
        if name not in SAME_BLOCKS and name not in PLACES:
            raise AttributeError(name)
        block = self._find(PLACES.get(name, name))
        if self._args is not None:
            return MegatronOptions(self._args, block)
        if name == "dataset":  # a copy; see `loader_options`
            dataset = self._find("data.dataset") or SimpleNamespace()
            return SimpleNamespace(**fields_of(dataset) | fields_of(block))
        return block

    def _find(self, path: str) -> Any:
        """Before 0.21, the container lacks some blocks."""
        return reduce(lambda owner, name: getattr(owner, name, None), path.split("."), self._container)


def as_bridge_config(args: object, container: object) -> Config:
    """Return a view with the blocks of Bridge's `ConfigContainer`. args: None for a recipe."""
    return cast(Config, _Blocks(args, container))


def loader_options(args: object, container: Any) -> Any:
    """Return the options of the data loader, in a form that can be written to."""
    return container.data.dataloader if args is None else as_bridge_config(args, container).dataset


def built_options(args: Any, container: object) -> BuiltOptions:
    """Return the options that the job keeps. args: validated, so that the values derived there are put back too."""
    checkpoint = as_bridge_config(args, container).checkpoint
    if args is None:
        return BuiltOptions({"": container}, checkpoint, first_world_size())
    roots = {f"{EARLY}.": _early_arguments, f"{ARGUMENTS}.": args, "": container}
    return BuiltOptions(roots, checkpoint, args.world_size, _other_arguments())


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

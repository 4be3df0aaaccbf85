"""Decides whether perdure's exact checkpoints are safe for a trainer. See the table in docs/frameworks.md.

They hold whatever training changes in the trainer and its callbacks (`changes.py`). They cannot replace
code that takes part in the trainer's own saving, loading or loop, so such code selects the fallback level. The level
follows from the classes and the arguments alone, so all ranks choose the same one.
"""

import inspect
from collections.abc import Iterator, Mapping
from importlib import import_module
from itertools import chain
from typing import Any

from torch.distributed.fsdp import FullyShardedDataParallel

from ...protocol.frameworks import inexact_version
from ...protocol.patching.declared import HUGGINGFACE
from ...protocol.patching.patches import Patches
from .generations import has_known_buffer, is_buffering

OPTIONAL_INTERNALS = ("_inner_training_loop", "_load_", "_save_", "_load_optimizer_and_scheduler")

LOOP = {"train", "_inner_training_loop", "_init_training_state", "_prepare_for_training", "_run_epoch"}
"""The methods that receive the checkpoint of a resume."""
PERSISTENCE = ("_save_", "_load_")
"""The prefixes of the methods that write and read the parts of the trainer's checkpoints."""

KNOWN: Mapping[str, tuple[str, ...]] = {
    "trl.SFTTrainer": ("_save_checkpoint",),
    "trl.DPOTrainer": ("_save_checkpoint",),
    "trl.GRPOTrainer": ("_save_checkpoint", "_load_optimizer_and_scheduler"),
}
"""The overrides that are known to save and load no state, apart from that of `STATEFUL_OPTIONS`."""

STATEFUL_OPTIONS = ("auto_find_batch_size", "sync_ref_model", "use_adaptive_entropy")


def obstacle_to_restore(trainer: Any) -> str:
    """Return why perdure can neither save nor restore this trainer, or an empty string."""
    if trainer.is_deepspeed_enabled:
        return "perdure cannot save the state of DeepSpeed"
    plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None) if trainer.is_fsdp_enabled else None
    if isinstance(trainer.model, FullyShardedDataParallel) or getattr(plugin, "fsdp_version", 2) == 1:
        return "perdure cannot save the state of FSDP1"
    if HUGGINGFACE.missing():  # last, because another version would not remove the other obstacles
        return inexact_version("huggingface", import_module("transformers").__version__)
    return ""


def further_state(trainer: Any, base: type) -> str:
    """Return the sign of state that perdure's checkpoints would lack, or an empty string. base: the class `Trainer`."""
    return next(chain(_options(trainer), _subclass(trainer, base), _callbacks(trainer)), "")


def _options(trainer: Any) -> Iterator[str]:
    args = trainer.args
    yield from (f"{name} keeps state outside the model" for name in STATEFUL_OPTIONS if getattr(args, name, False))
    if is_buffering(args, 1) and not has_known_buffer(trainer):
        yield "the trainer keeps generations for later steps (steps_per_generation, num_iterations)"


def _subclass(trainer: Any, base: type) -> Iterator[str]:
    hooks = {name for name in vars(base) if name in LOOP or name.startswith(PERSISTENCE)}
    yield from (f"the script has replaced the trainer's {name}" for name in sorted(hooks) if name in vars(trainer))
    packages = {"perdure", "torch", base.__module__.partition(".")[0]}
    for name in sorted(hooks):
        yield from (f"{each} has replaced Trainer.{name}" for each in sorted(_authors(vars(base)[name]) - packages))
    subclasses = [kind for kind in inspect.getmro(trainer.__class__) if kind not in base.__mro__]
    for kind in subclasses:
        if overridden := sorted(hooks.intersection(_members(kind)).difference(KNOWN.get(_listed_name(kind), ()))):
            yield f"{kind.__name__} overrides {' and '.join(overridden)}"


def _listed_name(kind: type) -> str:
    return f"{kind.__module__.partition('.')[0]}.{kind.__name__}"


def _authors(member: Any) -> set[str]:
    """Return the top-level packages that define a method and its wrappers."""
    own: set[str] = {str(member.__globals__.get("__name__")).partition(".")[0]} if inspect.isfunction(member) else set()
    return own | _authors(vars(member)["__wrapped__"]) if own and "__wrapped__" in vars(member) else own


def _members(kind: type) -> dict[str, Any]:
    """Return the members of a class, without perdure's patches of the methods that it inherits."""
    members = dict(vars(kind))
    wrapped = {name: inspect.unwrap(each) for name, each in members.items() if _is_patch(each)}
    for name, original in wrapped.items():
        if any(inspect.unwrap(vars(base)[name]) is original for base in kind.__mro__[1:] if name in vars(base)):
            del members[name]
    return members


def _is_patch(member: object) -> bool:
    return inspect.isfunction(member) and member.__code__.co_filename == inspect.getfile(Patches)


def _callbacks(trainer: Any) -> Iterator[str]:
    """Find an `on_save` that can store a variable of the script, which perdure does not see, in the checkpoints."""
    for callback in trainer.callback_handler.callbacks:
        hook = inspect.unwrap(getattr(callback.__class__, "on_save", print))
        if not inspect.isfunction(hook):
            continue
        try:
            variables = inspect.getclosurevars(hook)
        except ValueError:  # a variable of the closure has no value yet
            continue
        for name, value in {**variables.globals, **variables.nonlocals}.items():
            is_saved = value is trainer.model or value is trainer.optimizer or value is trainer.lr_scheduler
            if hasattr(value.__class__, "state_dict") and not is_saved:
                yield f"{type(callback).__name__}.on_save uses the variable {name}, whose state perdure would not save"

"""Decides whether perdure's exact checkpoints are safe for a trainer. See the table in docs/frameworks.md.

They are safe only if perdure saves all state that the training has. Any sign of further state selects the fallback
level, because a needless fallback costs only time. The signs are in the classes and their bytecode, so all ranks find
the same ones.
"""

import dis
import inspect
from collections.abc import Iterator, Mapping
from enum import Enum
from importlib import import_module
from itertools import chain
from pathlib import PurePath
from types import CodeType
from typing import Any, cast

import torch
from torch.distributed.fsdp import FullyShardedDataParallel

from ..protocol.patching.declared import HUGGINGFACE
from ..protocol.patching.patches import Patches
from .huggingface_generations import has_known_buffer, is_buffering

OPTIONAL_INTERNALS = ("_inner_training_loop", "_load_", "_save_", "_load_optimizer_and_scheduler", "_BaseTrainer")

LOOP = {"train", "_inner_training_loop", "_init_training_state", "_prepare_for_training", "_run_epoch"}
"""The methods that receive the checkpoint of a resume."""
PERSISTENCE = ("_save_", "_load_")
"""The prefixes of the methods that write and read the parts of the trainer's checkpoints."""

KNOWN: Mapping[str, tuple[str, ...]] = {
    "transformers.Seq2SeqTrainer": (),
    "trl._BaseTrainer": (),
    "trl.BaseTrainer": (),
    "trl.SFTTrainer": ("_save_checkpoint",),
    "trl.DPOTrainer": ("_save_checkpoint",),
    "trl.GRPOTrainer": ("_save_checkpoint", "_load_optimizer_and_scheduler"),
}
"""Subclasses whose state is known, with their known overrides. `_options` covers their further state."""

STATEFUL_OPTIONS = ("auto_find_batch_size", "sync_ref_model", "use_adaptive_entropy")
WRITERS = {"dump", "save", "save_file", "state_dict"}
"""The names with which a callback may put another object's state into a checkpoint."""
STORES = {"STORE_ATTR", "DELETE_ATTR", "STORE_GLOBAL", "STORE_DEREF"}
SAVED = ("optimizer", "lr_scheduler")
"""A subclass may create these itself, because perdure saves them."""
MUTATORS = {"add", "append", "clear", "extend", "insert", "pop", "popitem", "remove", "setdefault", "update"}
CONSTANTS = (type(None), int, float, str, bytes, range, frozenset, Enum, PurePath, type, torch.dtype, torch.device)


def obstacle_to_restore(trainer: Any) -> str:
    """Return why perdure can neither save nor restore this trainer, or an empty string."""
    if missing := HUGGINGFACE.missing():
        version = import_module("transformers").__version__
        return f"transformers {version} lacks {missing[0].removeprefix('transformers.trainer.')}"
    if trainer.is_deepspeed_enabled:
        return "perdure cannot save the state of DeepSpeed"
    plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None) if trainer.is_fsdp_enabled else None
    if isinstance(trainer.model, FullyShardedDataParallel) or getattr(plugin, "fsdp_version", 2) == 1:
        return "perdure cannot save the state of FSDP1"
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
    unknown: list[type] = []
    for kind in (each for each in inspect.getmro(trainer.__class__) if each not in base.__mro__):
        known = KNOWN.get(f"{kind.__module__.partition('.')[0]}.{kind.__name__}")
        unknown += [kind] if known is None else []
        if overridden := sorted(hooks.intersection(_members(kind)).difference(known or ())):
            yield f"{kind.__name__} overrides {' and '.join(overridden)}"
    yield from _mutable_state(trainer, unknown)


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
    """Find callbacks that may store their state in the trainer's checkpoints."""
    for callback in trainer.callback_handler.callbacks:
        own = [
            each for each in inspect.getmro(callback.__class__)[:-1] if not each.__module__.startswith("transformers.")
        ]
        savers = [
            "on_save",
            *(["state"] if getattr(trainer.args, "restore_callback_states_from_checkpoint", 0) else []),
        ]
        for name, member in ((name, vars(each)[name]) for each in own for name in savers if name in vars(each)):
            yield from (f"{sign}, and it defines {name}" for sign in _mutable_state(callback, own))
            used = {
                each.argval for code in _code_of(member) for each in _instructions(code) if each.opcode in dis.hasname
            }
            yield from (f"{own[0].__name__}.{name} calls {each}" for each in sorted(used & WRITERS))


def _mutable_state(holder: object, classes: list[type]) -> Iterator[str]:
    """Describe the state that the methods of `classes` may change in `holder` after its construction."""
    names: set[str] = set()
    used: set[str] = set()
    for kind in classes:
        names.update(name for name, each in vars(kind).items() if name[:2] != "__" and not _code_of(each))
        for method, each in _members(kind).items():
            for instruction in (found for code in _code_of(each) for found in _instructions(code)):
                if method == "__init__":
                    names.update([instruction.argval] if instruction.opname == "STORE_ATTR" else ())
                elif instruction.opname in STORES and instruction.argval not in SAVED:
                    yield f"{kind.__name__}.{method} changes {instruction.argval!r}"
                else:
                    used.add(instruction.argval if instruction.opcode in dis.hasname else instruction.opname)
    yield from (f"{classes[0].__name__} uses {name}" for name in sorted(used & {"setattr", "__dict__"}))
    for name in sorted(names & used):
        if _may_change(inspect.getattr_static(holder, name, None), used):
            yield f"{classes[0].__name__} has the mutable attribute {name!r}"


def _code_of(member: Any) -> list[CodeType]:
    """Return the code of a method or property, without that of its decorators."""
    functions = (member.fget, member.fset) if isinstance(member, property) else (getattr(member, "func", member),)
    functions = (inspect.unwrap(each) for each in functions if callable(each) or isinstance(each, classmethod))
    return [each.__code__ for each in functions if inspect.isfunction(each)]


def _instructions(code: CodeType, own_cells: tuple[str, ...] = ()) -> Iterator[dis.Instruction]:
    """Yield the instructions of a function and its inner functions, except the assignments to its own variables."""
    own_cells += code.co_cellvars
    yield from (
        each for each in dis.get_instructions(code) if each.opname != "STORE_DEREF" or each.argval not in own_cells
    )
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _instructions(inner, own_cells)


def _may_change(value: Any, used: set[str]) -> bool:
    """Return whether code with the names and operations `used` may change `value`."""
    if isinstance(value, CONSTANTS) or inspect.isroutine(value):
        return False
    sets_items = not used.isdisjoint({"STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR"})
    if isinstance(value, torch.Tensor | torch.nn.Module):
        is_loss = type(value).__module__ == "torch.nn.modules.loss"
        is_trained = isinstance(value, torch.nn.Module) and value.training and bool(value.state_dict()) and not is_loss
        return is_trained or sets_items or any(name.endswith("_") and not name.endswith("__") for name in used)
    if not isinstance(value, tuple | list | set | dict):
        return True
    if not isinstance(value, tuple) and (sets_items or not used.isdisjoint(MUTATORS)):
        return True
    items = cast("Any", value)
    return any(_may_change(each, used) for each in (items.values() if isinstance(value, dict) else items))

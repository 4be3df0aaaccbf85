"""Describes a Hugging Face model in each checkpoint, so that `from_pretrained` can load an export of it.

`perdure checkpoints export` then needs neither transformers nor the script. `checkpoint_io/export/model_files.py`
defines the fields. The description is computed once, without a collective and without reading a weight.
"""

import copy
import json
from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch

from .tokenizer import StoredTokenizer

ENTRY = "perdure_export"
FORMAT = 1
OPTIONAL_INTERNALS = ("_tp_info",)
_WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module")


def export_entries(model: Any, tokenizer: Callable[[], StoredTokenizer]) -> dict[str, object]:
    """Return the entries to add to the state, given the model without wrappers. Other kinds of models have none."""
    try:
        if getattr(model, "peft_config", None):
            fields = _describe_adapter(model)
        elif isinstance(model, import_module("transformers").PreTrainedModel):
            fields = _describe_model(model)
        else:
            return {}
    except Exception as error:  # only an export needs the description, so the training continues
        fields = {"objection": f"the job could not describe its model ({type(error).__name__}: {error})"}
    stored = tokenizer()
    description = json.dumps({"format": FORMAT, **fields, **stored.fields}, sort_keys=True, default=_json_value)
    return {ENTRY: description, **stored.entries}


def with_best(entries: dict[str, object], best_checkpoint: str | None) -> dict[str, object]:
    """Add the trainer's checkpoint that replaces the last step's model, as with `load_best_model_at_end`."""
    if best_checkpoint is None or ENTRY not in entries:
        return entries
    description = json.loads(str(entries[ENTRY])) | {"best_checkpoint": best_checkpoint}
    return entries | {ENTRY: json.dumps(description, sort_keys=True)}


def _json_value(value: Any) -> object:
    return sorted(value) if value.__class__ is set else str(value)


def _unwrapped(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def _describe_model(model: Any) -> dict[str, Any]:
    config = copy.deepcopy(model.config)
    config.architectures = [model.__class__.__name__.removeprefix("FSDP")]
    config.dtype = str(model.dtype).removeprefix("torch.")
    configs = {"config.json": json.loads(config.to_json_string())}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        configs["generation_config.json"] = json.loads(model.generation_config.to_json_string())
    # A training may have untied weights that the configuration ties. Those are exported.
    weights = {_unwrapped(name): each for name, each in model.named_parameters(remove_duplicate=False)}
    ties: dict[str, str] = getattr(model, "all_tied_weights_keys", None) or {}
    omitted = [name for name, source in ties.items() if name in weights and weights[name] is weights.get(source)]
    return {"configs": configs, "omitted": omitted}


def _describe_adapter(model: Any) -> dict[str, Any]:
    """Find PEFT's names for the adapter's tensors, by letting it select from a state dict of placeholders."""
    active: Any = model.active_adapters() if callable(model.active_adapters) else model.active_adapters
    config = model.peft_config[active[0]]
    is_split = any(getattr(each, "_tp_info", None) for each in model.modules())  # PEFT would gather the tensors
    if len(active) > 1 or config.is_prompt_learning or is_split:
        return {"objection": "PEFT needs the model itself to save prompts, several adapters or split ones"}
    tensors = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
    placeholders = {_unwrapped(name): torch.empty(each.shape, device="meta") for name, each in tensors}
    names = {id(each): name for name, each in placeholders.items()}
    select: Any = import_module("peft").get_peft_model_state_dict
    saved = select(model, placeholders, active[0], save_embedding_layers=False)
    if computed := [name for name, each in saved.items() if id(each) not in names]:
        return {"objection": f"PEFT computes {computed[0]} when it saves this adapter"}
    prefix = "" if hasattr(model, "get_base_model") else "base_model.model."  # an adapter that transformers has added
    fields = config.to_dict() | {"inference_mode": True}
    if fields.get("task_type") is None and not prefix:
        base = model.get_base_model().__class__
        base = base.__bases__[-1] if base.__name__.startswith("FSDP") else base
        fields["auto_mapping"] = {"base_model_class": base.__name__, "parent_library": base.__module__}
    renamed = {names[id(each)]: prefix + name for name, each in saved.items()}
    return {"configs": {"adapter_config.json": fields}, "renamed": renamed}

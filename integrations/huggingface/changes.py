"""Finds the objects of Hugging Face's `Trainer` in which training may change more than their state dicts hold.

These are the model, the optimizer, the scheduler, the datasets, the collator, the callbacks, the arguments, and the
attributes of a subclass. They count as built once the trainer has prepared its model and optimizer.
"""

from importlib import import_module
from typing import Any

from ...worker_runtime import Round
from ...worker_runtime.training.state.framework_changes import FrameworkChanges, LocalFields, by_class

_SAVED_BY_ADAPTER = (
    *("state", "current_flos", "_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step"),
    *("_eval_dataloaders", "_total_train_tokens", "_step", "_buffered_inputs"),
)
_OF_PROCESS = (
    *("control", "callback_handler", "accelerator", "gather_function", "model_wrapped", "is_in_train"),
    *("current_gradient_accumulation_steps", "_initial_num_input_tokens_seen", "_memory_tracker", "_signature_columns"),
    *("model_preparation_time", "push_in_progress", "hub_model_id", "_mixed_mesh_grads", "_attn_mask_causal_checked"),
)
_OF_GENERATION = (
    *("vllm_generation", "_last_loaded_step", "_current_train_step_time", "_logs"),
    *("environments", "_batch_environments", "_sync_tool_dicts", "_async_tool_dicts"),
)
"""TRL's engine and tools. A new engine has the first weights, whichever step the previous one had loaded."""

OPTIONAL_INTERNALS = (*_SAVED_BY_ADAPTER, *_OF_PROCESS, *_OF_GENERATION)

_LOCAL_CALLBACKS = ("transformers.integrations.", "transformers.utils.notebook", "transformers.trainer_jit_checkpoint")
"""The modules of the callbacks that hold a tracker's connection, a display or a signal's flag."""


def _local_fields(trainer: Any) -> LocalFields:
    callbacks: Any = import_module("transformers.trainer_callback")
    wholly = [callbacks.TrainerState, callbacks.TrainerControl, callbacks.CallbackHandler, callbacks.ProgressCallback]
    for callback in trainer.callback_handler.callbacks:
        wholly += (kind for kind in callback.__class__.__mro__ if kind.__module__.startswith(_LOCAL_CALLBACKS))
    return {**dict.fromkeys(wholly), trainer.__class__: OPTIONAL_INTERNALS}


def trainer_changes(round: Round, trainer: Any, objects: dict[str, Any], loader: Any) -> FrameworkChanges:
    """Take a trainer's objects as built. objects: those whose state dicts are saved, with the entry `model`."""
    changes = FrameworkChanges(round, objects, _local_fields(trainer), length=trainer.state.max_steps)
    data = {name: getattr(trainer, name) for name in ("data_collator", "train_dataset", "eval_dataset")}
    changes.watch_others(data | {"train_dataloader": loader}, is_data=True)
    callbacks = trainer.callback_handler.callbacks
    changes.watch_others(by_class("callbacks", callbacks) | {"callbacks": callbacks, "trainer": trainer})
    return changes

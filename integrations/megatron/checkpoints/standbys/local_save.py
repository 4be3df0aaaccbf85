"""Runs Megatron's own local save as far as its state dict, and examines whether that changes the training.

The save is left where Megatron would hand the state dict over for writing. So its barriers, its files for the data
loader, its reports and the callbacks never follow.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import Any, NoReturn

import torch
from torch import Tensor

from .....checkpoint_io.saving.device_sums import hash_on_devices
from .....checkpoint_io.state.kinds import UnsavableState
from .....protocol.patching.patches import Patches
from ...protocols import LoopArguments
from ...settings import set_options
from ..fp8_state import delayed_scalings, note_fp8_state
from ..framework import Framework
from ..kept_plan import Draft, KeptPlan
from ..state_layout import COUNTERS, unchained
from ..writer_choice import other_value
from .packing import LocalSave, core_module, dequantized

OPTIONAL_INTERNALS = ("_modelopt_state",)
OPTIONS = {
    "non_persistent_ckpt_type": "local",
    "async_save": False,
    "save_optim": True,
    "save_rng": True,
    "dist_ckpt_optim_fully_reshardable": False,  # that format gathers the optimizer's state on one replica
}
"""The checkpoint options during the save."""
GENERATE = "generate_state_dict"
PLANNABLE: dict[str, tuple[object, ...]] = {
    "model.gtp_weight_remat_size": (None, 1),
    "model.expert_gtp_weight_remat_size": (None, 1),
    "optimizer.optimizer_cpu_offload": (None, False),
    "optimizer.chunked_optimizer_state_offload": (None, False),
}
"""With other values, building the state dict may have to gather or move tensors, so no part of it is left out."""


class _StateIsBuilt(BaseException):
    """Leaves Megatron's save."""


def plan_for(framework: Framework, loop: LoopArguments) -> KeptPlan | None:
    """Return the plan for a round's local saves, or None if Megatron has to build their whole state each time."""
    if other_value(framework.config, PLANNABLE) or not hasattr(framework.checkpointing, GENERATE):
        return None
    model = import_module("megatron.core.utils").unwrap_model(loop["model"])
    return KeptPlan(model, unchained(loop["optimizer"]))


def run_local_save(framework: Framework, loop: LoopArguments, plan: KeptPlan | None = None) -> LocalSave:
    """Return the state of the finished step. This is a collective call, which must follow `gather_weights`."""
    built: list[LocalSave] = []
    drafts: list[Draft] = []

    def generate(plan: KeptPlan, original: Callable[..., Any], *args: Any, **kwargs: Any) -> dict[str, Any]:
        drafts.append(plan.draft(partial(original, *args, **kwargs)))
        return drafts[-1].state

    def take(state: dict[str, Any], *, parallelization_group: Any, **unused: object) -> NoReturn:
        if COUNTERS not in state and "args" not in state:
            raise UnsavableState(f"this version of {framework.name} leaves its counters out of a local checkpoint")
        if plan is not None and drafts:
            plan.complete(state, drafts.pop())
        built.append(LocalSave.of(state, parallelization_group, stateful_loader(loop["train_data_iterator"])))
        raise _StateIsBuilt

    note_fp8_state(framework.step, loop["model"], framework.config.model)
    with Patches() as patches:
        set_options(patches, framework.config.checkpoint, **OPTIONS)
        patches.replace(core_module("tensor_aware_state_dict").MCoreTensorAwareStateDict, "from_state_dict", take)
        if plan is not None:
            patches.wrap(framework.checkpointing, GENERATE, partial(generate, plan))
        try:
            framework.save_silently(loop, patches)
        except _StateIsBuilt:
            return built.pop()
    raise UnsavableState(f"{framework.name}'s local save has built no state dict")


def gather_weights(loop: LoopArguments) -> None:
    """Complete the weights that the next forward pass would gather, as Megatron does before a save."""
    chunks = _overlapping_chunks(loop)
    if not chunks:
        return
    with Patches() as patches:
        # The next step must gather as usual. A CUDA graph that captured it without would never gather again.
        for chunk in chunks:
            for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
                patches.callback(setattr, group, "param_gather_dispatched", group.param_gather_dispatched)
        loop["optimizer"].prepare_model_params_for_param_sync()
        for chunk in chunks:
            chunk.start_param_sync(force_sync=True)


def _overlapping_chunks(loop: LoopArguments) -> list[Any]:
    return [chunk for chunk in loop["model"] if chunk.ddp_config.overlap_param_gather]


def has_updated(loop: LoopArguments) -> bool:
    """Whether this rank's optimizer has its state. With fp16, Megatron skips the first updates."""
    return any(each.optimizer.state for each in unchained(loop["optimizer"]))


def stateful_loader(iterator: object) -> Any | None:
    """Return the loader behind Megatron's training iterator, if Bridge can save and restore it."""
    loader = getattr(iterator, "iterable", None)
    if hasattr(loader, "save_state") and hasattr(loader, "restore_state"):
        return loader
    return None


def find_unsaved(framework: Framework, loop: LoopArguments) -> str | None:
    """Describe what a local save would miss of this rank's training, or return None."""
    optimizer = loop["optimizer"]
    if framework.unsaved_state:
        return f"a local save would lack {framework.unsaved_state}"
    if unsaved := _find_unsaved_loader(framework, loop["train_data_iterator"]):
        return unsaved
    if any(hasattr(module, "_modelopt_state") for module in loop["model"][0].modules()):
        return "Megatron's local save does not support ModelOpt"
    if hasattr(optimizer, "save_state_dict_to_file"):
        return f"this version of {type(optimizer).__name__} writes its state to a separate file"
    return None


def _find_unsaved_loader(framework: Framework, iterator: Any) -> str | None:
    """A loader without a state is no obstacle, because it resumes from every checkpoint in the same way."""
    iterators: list[Any] = [iterator]
    if isinstance(iterators[0], list):  # each virtual stage has its own
        iterators = iterator
    if framework.restores_loader:  # a local save has all that the framework's own save has
        return None
    if any(hasattr(getattr(each, "iterable", None), "save_state") for each in iterators):
        return f"the data loader has a state that {framework.name} does not restore"
    return None


# ---- the trial ----------------------------------------------------------------------------------------------------


def try_local_save(framework: Framework, loop: LoopArguments) -> LocalSave:
    """Gather the weights and run the save. Raise UnsavableState if that has changed a tensor or a GPU's generator."""
    generators = _generator_states()
    before = _hashes(_optimizer_tensors(loop["optimizer"]))
    gather_weights(loop)
    before |= _hashes(_model_tensors(loop["model"]))
    try:
        save = run_local_save(framework, loop)
    finally:
        changed = _reset_generators(generators)
    after = _hashes(_optimizer_tensors(loop["optimizer"])) | _hashes(_model_tensors(loop["model"]))
    changed += [name for name in before | after if before.get(name) != after.get(name)]
    if changed:
        raise UnsavableState(f"{framework.name}'s local save has changed {changed[0]}")
    return save


def _hashes(tensors: Iterator[tuple[str, object]]) -> dict[str, bytes]:
    hashes: dict[str, bytes] = {}
    plain: dict[str, Tensor] = {}
    for name, tensor in tensors:
        if not isinstance(tensor, Tensor) or not tensor.numel():
            continue
        values = dequantized(tensor)
        if values is not tensor:  # one at a time, to save memory
            hashes |= hash_on_devices({name: values})
        elif _has_own_memory(tensor):
            plain[name] = tensor.detach()
    return hashes | hash_on_devices(plain)


def _has_own_memory(tensor: Tensor) -> bool:
    """False for a tensor that is offloaded, and for a wrapper such as Transformer Engine's `GroupedTensor`."""
    try:
        return tensor.untyped_storage().data_ptr() != 0
    except RuntimeError:
        return False


def _model_tensors(model: list[Any]) -> Iterator[tuple[str, object]]:
    for number, chunk in enumerate(model):
        prefix = f"model{number}"
        yield from chunk.named_parameters(prefix)
        yield from chunk.named_buffers(prefix)
    for number, direction, scaling in delayed_scalings(model):
        for field in ("scale", "amax_history"):
            yield f"{direction}.{field} of FP8 layer {number}", getattr(scaling, field)


def _optimizer_tensors(optimizer: Any) -> Iterator[tuple[str, object]]:
    for number, wrapper in enumerate(unchained(optimizer)):
        for index, parameter in enumerate(wrapper.get_parameters()):
            name = f"parameter {index} of optimizer {number}"
            yield name, parameter
            for key, value in wrapper.optimizer.state.get(parameter, {}).items():
                yield f"{key} of {name}", value


def _tracker() -> Any:
    return import_module("megatron.core.tensor_parallel").get_cuda_rng_tracker()


def _generator_states() -> dict[str, Tensor]:
    """Return the states of the GPU's generators. The checkpointer keeps those of the host unchanged by itself."""
    states = {"default": torch.cuda.get_rng_state()}
    for name, state in _tracker().get_states().items():
        # For CUDA graphs, the tracker holds generators instead of their states.
        states[name] = state.clone() if isinstance(state, Tensor) else state.get_state()
    return states


def _reset_generators(states: Mapping[str, Tensor]) -> list[str]:
    """Give the generators these states again, and describe those that had others."""
    present = _generator_states()
    changed = [name for name, state in states.items() if not torch.equal(state, present[name])]
    tracked = _tracker().get_states()
    for name in changed:
        if name not in tracked:
            torch.cuda.set_rng_state(states[name])
        elif isinstance(tracked[name], Tensor):
            tracked[name].copy_(states[name])
        else:
            tracked[name].set_state(states[name])
    return [f"the GPU's generator {name!r}" for name in changed]

"""Saves and restores the layout of DistributedDataParallel's gradient buckets, and the state of its hook.

DDP begins with one bucket, and after its first backward pass rebuilds the buckets in the order in which the gradients
became ready. An element's place in a bucket decides the order in which an all-reduce adds the ranks' values. With more
than two ranks, the first step after a resume would therefore round differently than in an undisturbed run.

torch cannot be given a layout. But it can rebuild the buckets in the order of the reducer's parameter list. So a
restore creates a new reducer whose parameters are in the saved order, and schedules that rebuild. Unlike a dummy
backward pass, this computes nothing and runs none of the trainer's hooks.

With `static_graph`, DDP learns the order only in its second backward pass. A model that was saved between the two would
thus rebuild its buckets one step late, so the order is recorded here during its first pass after the restore.

A communication hook such as PowerSGD keeps a step count and the compression error in its state. That is saved as one
value, because it differs between ranks and must not prevent a resume with another world size.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from ....checkpoint_io.state.attribute_objects import AttributeAdapter, References
from ....checkpoint_io.state.kinds import SCALARS
from ....checkpoint_io.state.objects.process import is_resource
from ....protocol.patching.declared import DDP_BUCKETS
from ...rank.process_hooks import current_round
from ..data.resizing import log_once

BUILTIN_HOOK = "BuiltinCommHookType."
_DEFAULT_SAMPLE_RATE = 100
"""After its first iterations, DDP updates its statistics only in one of this many."""


class _NoZeros(TorchDispatchMode):
    """Makes `zeros_like` allocate nothing. The reducer lists its buckets only together with a zeroed copy of each."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # otherwise the first operator would import torch._dynamo, which takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0].new_empty(0) if func.__name__.startswith("zeros_like") else func(*args, **kwargs or {})


def before_next_forward(model: Any, action: Callable[[], None]) -> None:
    def run_once(*_: object) -> None:
        hook.remove()
        action()

    hook = model.register_forward_pre_hook(vars(torch.compiler)["disable"](run_once))


class _ReadyOrder:
    """Records the order in which the gradients of a `static_graph` model become ready in its first backward pass."""

    def __init__(self, model: Any, before_forward: Callable[..., None]) -> None:
        self.model = model
        self._order = tuple[str, ...]()
        self._parameters: list[Any] = model._build_params_for_reducer()[0]
        ready = self._ready = list[int]()
        self._hooks = [model.register_forward_pre_hook(vars(torch.compiler)["disable"](before_forward))]
        for place, each in enumerate(self._parameters):
            self._hooks.append(each.register_post_accumulate_grad_hook(partial(_note_ready, ready, place)))

    def agreed(self) -> tuple[str, ...]:
        """Return the first rank's order, as DDP uses it; empty before the pass. The first result is a collective."""
        model = self.model
        if not self._order and model._static_graph_delay_allreduce_enqueued:
            last = {place: number for number, place in enumerate(self._ready)}
            places = sorted(range(len(self._parameters)), key=lambda place: last.get(place, inf))  # unused ones last
            shared: Any = torch.tensor(places, device=model.device)
            vars(dist)["broadcast"](shared, group=model.process_group, group_src=0)
            names = _parameter_names(model)
            self._order = tuple(names[id(self._parameters[place])] for place in shared.tolist())
        return self._order

    def close(self) -> None:
        for each in self._hooks:
            each.remove()


def _parameter_names(model: Any) -> dict[int, str]:
    return {id(parameter): name for name, parameter in model.module.named_parameters()}


def _in_bucket_order(model: Any) -> list[Any]:
    """Return the parameters of a model that has rebuilt its buckets."""
    parameters, sparse = model._build_params_for_reducer()
    if not any(sparse):
        with _NoZeros():
            buckets = model.reducer._get_zeros_like_grad_buckets()
        return [parameter for bucket in buckets for parameter in bucket.parameters()]
    # The reducer cannot list the bucket of a sparse gradient, which has no tensor. Its statistics have the order too.
    model._set_ddp_runtime_logging_sample_rate(1)
    model.logger.set_runtime_stats_and_log()
    model._set_ddp_runtime_logging_sample_rate(_DEFAULT_SAMPLE_RATE)
    listed: str = model._get_ddp_logging_data().get("rebuilt_per_bucket_param_indices", "")
    places = [int(place) for place in listed.replace(",", " ").split()]
    if len(places) != len(parameters):
        return []  # other parameters are trained now, so a restore would not use the order
    return [parameters[place] for place in places]


def _note_ready(ready: list[int], place: int, parameter: object) -> None:
    ready.append(place)


class BucketLayout:
    """The bucket layout and the hook state of one DDP model, as an entry of a state.

    All ranks must call `state_dict` after the same steps, because after the first step it rebuilds the buckets, which
    is a collective. DDP would otherwise do that in the next forward pass.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        round = current_round()
        if round is not None and (round.settings.save or round.settings.non_persistent_local_ckpt_dir):
            DDP_BUCKETS.require()
        self.model: Any = model
        self._order: tuple[str, ...] = ()
        """The parameters' names in bucket order. Empty until DDP has rebuilt its buckets, which it does only once."""
        self._ready: _ReadyOrder | None = None

    def state_dict(self) -> dict[str, Any]:
        model = self.model
        if not self._order and hasattr(model, "reducer"):
            model._has_rebuilt_buckets = model._has_rebuilt_buckets or model.reducer._rebuild_buckets()
            if model._has_rebuilt_buckets:
                names = _parameter_names(model)
                self._order = tuple(names[id(each)] for each in _in_bucket_order(model))
        layout: dict[str, Any] = {"order": self._ready.agreed() if self._ready else self._order}
        if model.static_graph and hasattr(model, "reducer"):
            layout["has_run"] = bool(self._ready or self._order or model._static_graph_delay_allreduce_enqueued)
        hook = self._hook_state()
        return layout | ({} if hook is None else {"hook": (hook.state_dict(),)})

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._set_order(tuple(state["order"]))
        if state.get("has_run") and not (state["order"] or self._ready) and self.model.static_graph:
            self._ready = _ReadyOrder(self.model, self._use_ready_order)
        if "hook" in state and self._hook_state() is None:  # the trainer may register the hook after the restore
            before_next_forward(self.model, partial(self._load_hook, *state["hook"]))
        elif "hook" in state:
            self._load_hook(*state["hook"])

    def _use_ready_order(self, *_: object) -> None:
        if self._ready and torch.is_grad_enabled() and (order := self._ready.agreed()):
            self._ready.close()
            self._ready = None
            self._set_order(order)

    def _load_hook(self, saved: Any) -> None:
        if (hook := self._hook_state()) is not None:
            to_device: Any = partial(torch.Tensor.to, device=self.model.device)
            hook.load_state_dict(tree_map_only(torch.Tensor, to_device, saved))
        else:
            log_once("restore: DDP no longer has a communication hook, so its saved state is not used", "warning")

    def _hook_state(self) -> AttributeAdapter | None:
        for _, state in getattr(self.model, "_comm_hooks", ()):  # DDP accepts one hook
            if type(state) not in SCALARS and not is_resource(state):
                name = "the state of DDP's communication hook"
                return AttributeAdapter(state, name, References({"model": self.model}))
        return None

    def _set_order(self, order: tuple[str, ...]) -> None:
        model = self.model
        if not order or order == self._order or not hasattr(model, "reducer"):
            return
        parameters, sparse = model._build_params_for_reducer()
        names = _parameter_names(model)
        places = {names[id(parameter)]: place for place, parameter in enumerate(parameters)}
        if places.keys() != set(order):
            return  # other parameters are trained now, so no layout is that of the saved run
        self._replace_reducer([parameters[places[name]] for name in order], [sparse[places[name]] for name in order])
        model.reducer._push_all_rebuilt_params()  # the next forward pass rebuilds the buckets
        self._order = order

    def _replace_reducer(self, parameters: list[Any], sparse: list[bool]) -> None:
        model = self.model
        distributed = vars(dist)
        hook_name: str = model._get_ddp_logging_data().get("comm_hook", "")
        model.reducer._remove_autograd_hooks()
        model.__dict__.update(reducer=None, logger=None)  # frees the old buckets first
        names = model._build_debug_param_to_name_mapping(parameters)
        model._ddp_init_helper(parameters, sparse, names, model.static_graph)
        model._has_rebuilt_buckets = False
        if model.static_graph:
            model._static_graph_delay_allreduce_enqueued = False
            model.reducer._set_static_graph()
            model.logger._set_static_graph()
        hooks = model._comm_hooks
        model._comm_hooks = []
        for hook, hook_state in hooks:
            model.register_comm_hook(hook_state, hook)
        if hook_name.startswith(BUILTIN_HOOK):
            kind = getattr(distributed["BuiltinCommHookType"], hook_name.removeprefix(BUILTIN_HOOK))
            model._register_builtin_comm_hook(kind)
